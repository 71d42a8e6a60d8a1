"""The commands and uploads of a system with thousands of databases, against a scripted cluster."""

import asyncio
import json
from collections import Counter
from unittest.mock import Mock

import msgspec
import pytest
from tests.support.local_cli import cli
from tests.support.registry import request_name
from tests.support.virtual_loop import VirtualLoop

from raylite.actors.backup.positions import read_positions
from raylite.actors.cluster import (
    final_upload,
    gateways,
    head_status,
    nodes,
    ray_calls,
    restart_history,
    system,
)
from raylite.actors.cluster.final_upload import UploadOutcome
from raylite.actors.host.uploads import MAX_CONCURRENT_PRIMARY_UPLOADS
from raylite.client import lifecycle
from raylite.client.monitoring.system import fetch_system_status
from raylite.client.monitoring.wording import describe_restarts
from raylite.protocol.catalogue import DatabaseEntry, PageOfDatabaseEntries, primaries_by_process
from raylite.protocol.config import DEFAULT_CONFIG
from raylite.protocol.errors import Unreachable
from raylite.protocol.hosting import ActorNotHostedReply
from raylite.protocol.patterns import glob_for_names_containing, name_matches_glob
from raylite.protocol.quorum import Members
from raylite.protocol.restarts import Restart, RestartCause
from raylite.protocol.status import ActorStatus, QueryInFlight, SystemOverview
from raylite.runtime.ports.listing import DATABASES_PER_LISTING_PAGE, fetch_database_page

HOSTS = ("host:enam:0", "host:enam:1")
AWAKE, TOTAL = 1000, 1300


def entry(number):
    name = f"t-{number:04}"
    return DatabaseEntry(
        f"id{number}", name, Members(()), "enam", ("weur",), "auto", 0, is_hibernating=number >= AWAKE,
        hosts_by_actor={f"primary:{name}": HOSTS[number % 2]}, on_demand_regions=("weur",),
    )  # fmt: skip


class Cluster:
    def __init__(self):
        self.entries = [entry(number) for number in range(TOTAL)]
        self.calls, self.fetched, self.uploaded = [], [], set()
        self.running, self.peak = Counter(), 0
        self.hung, self.down, self.moved = "", "", ""
        self.sleepers = set()

    async def call(self, actor, method, *arguments, seconds=0.0):
        if method == "perform":
            method, arguments = request_name(method, arguments), msgspec.structs.astuple(arguments[0])
        self.calls.append((actor, method))
        if actor == self.down:
            raise Unreachable(actor, "it is down")
        if actor == self.hung:
            await asyncio.Event().wait()
        answer = getattr(self, method)(actor, *arguments)
        return await answer if asyncio.iscoroutine(answer) else answer

    def list_entries_by_id(self, _, after, limit):
        found = [one for one in self.entries if one.database_id > after]
        return sorted(found, key=lambda one: one.database_id)[:limit]

    def list_entries(self, _, pattern, after, limit, offset, awake):
        assert limit <= DATABASES_PER_LISTING_PAGE
        found = [
            one
            for one in self.entries
            if name_matches_glob(one.name, pattern) and not (awake and one.is_hibernating)
        ]
        entries = [one for one in found if one.name > after][offset : offset + limit]
        self.fetched += entries
        return PageOfDatabaseEntries(tuple(entries), len(found))

    def list_awake_primaries(self, _):
        return primaries_by_process(one for one in self.entries if not one.is_hibernating)

    def find_uploaded(self, _, names, quiesces):
        return [one for one in names if one in self.sleepers]

    def policy_and_failure(self, _):
        return b"", ""

    def get_overview(self, _):
        return SystemOverview(HOSTS, 1, TOTAL - AWAKE, hosted_database_count=AWAKE)

    def status(self, actor):
        problems = ("primary:t-0001: [red]no quorum",) if actor == HOSTS[1] else ()
        return ActorStatus(
            actor, "host", "enam", 1, "serving", databases=500, capacity=1000, problems=problems
        )

    def list_running_queries(self, actor):
        return [QueryInFlight(0xAB, "primary:t-0001", "SELECT 1", 3.0)] if actor == HOSTS[1] else []

    def cancel_query(self, actor, number):
        pass

    def flush_to_cold_storage(self, actor, *_):
        self.uploaded.add(actor)
        return Members(())

    quiesce = upload_commit_position = flush_to_cold_storage

    async def call_guest(self, host, actor, *_):
        if actor == self.moved:
            return ActorNotHostedReply()
        self.running[host] += 1
        self.peak = max(self.peak, self.running[host])
        await asyncio.sleep(0)
        self.running[host] -= 1
        return self.flush_to_cold_storage(actor)


@pytest.fixture
def cluster(monkeypatch):
    made = Cluster()
    monkeypatch.setattr(ray_calls, "call", made.call)
    monkeypatch.setattr(ray_calls, "call_top_level_actor", made.call)
    monkeypatch.setattr(gateways, "list_gateway_names", lambda: asyncio.sleep(0, []))
    monkeypatch.setattr(nodes, "actor_locations", dict)
    monkeypatch.setattr(system, "running_system_settings", lambda: None)
    runtime = Mock(actor_client=made, settings=Mock(config=DEFAULT_CONFIG, cold_stores=()))
    monkeypatch.setattr(lifecycle, "init", lambda: None)
    monkeypatch.setattr(lifecycle, "joined_runtime", lambda: asyncio.sleep(0, runtime))
    return made


def test_list_fetches_only_the_first_page(cluster):
    result = cli("list")
    assert (cluster.calls, len(cluster.fetched)) == ([("registry", "list_entries")], 101)
    assert result.stdout.splitlines()[2].split() == ["t-0001", "id1", "enam", "weur*", "host:enam:1"]
    assert "100 of 1,300 databases. For the next page, use --after t-0099" in result.stderr


def test_plain_json_list_has_every_database_and_the_keys_of_releases(cluster):
    rows = json.loads(cli("list", "--json").stdout)
    assert [one["name"] for one in rows] == [one.name for one in cluster.entries]
    assert rows[0] == {
        "name": "t-0000",
        "id": "id0",
        "primary": "enam",
        "replicas": ["weur"],
        "asleep": False,
    }


def test_list_filters_and_shows_where_databases_run(cluster):
    rows = json.loads(cli("list", "t-*99", "--after", "t-0899", "--limit", 2, "--json").stdout)
    assert [(one["name"], one["host"]) for one in rows] == [("t-0999", HOSTS[1]), ("t-1099", "")]
    assert "hibernating" in cli("list", "t-12*").stdout
    assert cli("list", "t-12*", "--awake").stdout == "No databases match.\n"


def test_page_larger_than_one_call_skips_its_offset_once(cluster):
    page = asyncio.run(fetch_database_page(cluster.call, offset=10, limit=1100))
    assert (list(page.entries), page.total_matches) == (cluster.entries[10:1110], TOTAL)


@pytest.mark.parametrize(
    ("text", "expected"), [("", True), ("-0", True), ("*", False), ("[t]", False), ("\0", False)]
)
def test_search_text_has_no_wildcards(text, expected):
    assert name_matches_glob("t-0001", glob_for_names_containing(text)) is expected


def test_status_calls_hosts_and_no_guest(cluster):
    text = cli("status", status=1).stdout
    assert cluster.calls == [
        ("registry", "get_overview"),
        ("routing", "policy_and_failure"),
        *((host, "status") for host in HOSTS),
    ]
    assert "host:enam:1: primary:t-0001: [red]no quorum" in text
    assert "500 guests" in text
    assert "Databases in hosts (not listed above): 1,000" in text


def test_query_of_a_guest_is_found_and_cancelled(cluster):
    assert json.loads(cli("cancel", "ab", "--json").stdout)[0]["actor"] == "primary:t-0001"
    assert cluster.calls[-1] == ("primary:t-0001", "cancel_query")


def test_final_upload_is_bounded_and_skips_hibernating_databases(cluster):
    cluster.moved = "primary:t-0007"
    report = asyncio.run(
        final_upload.upload_awake_databases(cluster.call, "registry id", [], HOSTS, closing=True)
    )
    assert report.outcome is UploadOutcome.COMPLETE
    assert cluster.uploaded == {"registry", *HOSTS, *(f"primary:t-{one:04}" for one in range(AWAKE))}
    assert cluster.peak == MAX_CONCURRENT_PRIMARY_UPLOADS


def test_final_upload_makes_no_call_for_each_sleeper(cluster):
    cluster.sleepers = {f"id{one}" for one in range(1, AWAKE)}
    report = asyncio.run(final_upload.upload_awake_databases(cluster.call, "registry id", [], closing=True))
    assert (report.outcome, cluster.uploaded) == (UploadOutcome.COMPLETE, {"registry", "primary:t-0000"})
    assert len(cluster.calls) < 20


def test_hosts_are_flushed_without_the_registry(cluster, monkeypatch):
    cluster.down = "registry"
    monkeypatch.setattr(final_upload, "PRE_QUIESCE_UPLOAD_TIMEOUT_SECONDS", 0.01)
    report = asyncio.run(
        final_upload.upload_awake_databases(cluster.call, "registry id", [], HOSTS, closing=True)
    )
    assert (report.outcome, cluster.uploaded) == (UploadOutcome.FAILED, set(HOSTS))


def test_backup_waits_for_as_long_as_uploads_finish(cluster):
    async def slow_upload(*_):
        await asyncio.sleep(60)
        return Members(())

    cluster.call_guest = slow_upload
    with asyncio.Runner(loop_factory=VirtualLoop) as runner:
        found = runner.run(read_positions(cluster.call, "registry id", ""))
    assert not any(found[f"id{one}"].problem for one in range(AWAKE))


def test_hung_host_delays_only_its_own_guests_in_a_backup(cluster):
    cluster.hung = HOSTS[0]
    with asyncio.Runner(loop_factory=VirtualLoop) as runner:
        found = runner.run(read_positions(cluster.call, "registry id", ""))
    late = {one for one, position in found.items() if "no response" in position.problem}
    assert late == {f"id{one}" for one in range(0, AWAKE, 2)}
    assert "registry" in cluster.uploaded


def test_status_does_not_call_a_dead_actor_restarted(cluster, monkeypatch):
    history = [Restart(one, RestartCause.NODE_LOST, 0.0) for one in (*HOSTS, "gateway:gone:80")]
    cluster.down = HOSTS[1]
    monkeypatch.setattr(nodes, "is_connected", lambda: True)
    monkeypatch.setattr(nodes, "report_nodes_in_use", nodes.NodeReport)
    monkeypatch.setattr(head_status, "read_head_status", lambda: None)
    monkeypatch.setattr(restart_history, "read_recent_restarts", lambda: history)
    assert describe_restarts(asyncio.run(fetch_system_status()).restarts, 5.0) == [
        "host:enam:0 restarted 5 s ago: node lost",
        "host:enam:1 failed 5 s ago: node lost",
        "gateway:gone:80 failed 5 s ago: node lost",
    ]
