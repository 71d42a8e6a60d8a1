"""The surveyor, the survey and the actor options together, on a fake Ray cluster whose nodes come and go."""

from __future__ import annotations

import asyncio
import re
from collections import Counter
from unittest import mock

import msgspec
import pytest

from raylite.actors.cluster import admission, node_probe, nodes, ray_actors, ray_private, scheduling, survey
from raylite.actors.cluster.launch import RayCluster
from raylite.actors.registry.catalogue.awake import primary_or_replica_config
from raylite.actors.registry.followers.bootstrap import LogBootstrapper
from raylite.actors.registry.followers.surveyor import FollowerNodeMonitor
from raylite.actors.startup.data_directory import DirectoryContents, JournalDirectory, StoredOptions
from raylite.policies.placement.actors import Wish, database_wish, host_wish
from raylite.protocol.catalogue import DatabaseEntry
from raylite.protocol.errors import Unreachable
from raylite.protocol.hosting import is_host
from raylite.protocol.limits import EXTRA_FOLLOWER_START_DELAY_SECONDS
from raylite.protocol.quorum import Member, Members
from raylite.protocol.regions import Regions
from raylite.protocol.system import (
    STORAGE_NODE_LABEL,
    Node,
    RegistryStartArguments,
    Settings,
    SystemRecord,
    parse_follower_number,
)
from raylite.protocol.versions import DATA_FORMAT_VERSION

SETTINGS = Settings("system", "data", b"key", Regions())
RECORD = SystemRecord(DATA_FORMAT_VERSION, "system", "registry", "secret")
FIRST_MEMBERS = Members((Member("follower:0", "first"),))
HEAD = Node("head", "enam", head=True)


def workers(count, **traits):
    return [Node(f"w{number}", "enam", **traits) for number in range(count)]


class Cluster:
    """A running system. `tasks` counts the tasks on each node, which reset the autoscaler's idle timer."""

    def __init__(
        self, monkeypatch, alive, *, journals=None, broken=(), take_autoscaled=True, refused=(), **options
    ):
        self.alive = {one.id: one for one in alive}
        self.journals, self.broken, self.tasks, self.now = journals or {}, {*broken}, Counter(), 1.0
        monkeypatch.setattr(nodes, "live_nodes", lambda: [*self.alive.values()])
        self.silent = set()
        monkeypatch.setattr(
            node_probe, "reachable_nodes", lambda ids: self.alive.keys() & {*ids} - self.silent
        )
        monkeypatch.setattr(nodes, "scan_data_directories", self._holdings)
        self.metadata = {}
        self.drain_requests = []
        monkeypatch.setattr(nodes, "store_system_metadata", self._keep)
        monkeypatch.setattr(nodes, "store_system_metadata_via_followers", self._store)
        monkeypatch.setattr(nodes, "load_registry_start_args", lambda: self.plan)
        monkeypatch.setattr(nodes, "store_registry_start_args", lambda plan: setattr(self, "plan", plan))
        monkeypatch.setattr(nodes, "version_mismatched_nodes", list)
        monkeypatch.setattr(ray_private, "kv_get", {}.get)
        self.running = {}  # a follower's handle is its node
        monkeypatch.setattr(ray_actors, "find_actor_handle", self.running.get)
        monkeypatch.setattr(ray_actors, "kill", lambda _: None)
        monkeypatch.setattr(nodes, "node_id_of_actor", str)
        self.refused = {*refused}
        monkeypatch.setattr(admission, "find_refusals", lambda _, __, new: self._refusals(new))
        self.failed = {}
        there, found = survey.scan_disks_at_startup("data", self.failed)
        self.first, goal = survey.assign_followers_at_startup(
            there,
            found,
            (),
            spare=not journals,
            take_autoscaled=take_autoscaled,
            find_refusals=self._refusals,
            **options,
        )
        following = survey.next_follower_number(found, self.first)
        self.plan = RegistryStartArguments(
            RECORD, FIRST_MEMBERS, self.first, SETTINGS, goal, FIRST_MEMBERS, following
        )
        self._store([site.node for site in self.first], "data", RECORD, FIRST_MEMBERS, following)
        for site in self.first:
            self._start(site)
        self.restart_registry()

    def restart_registry(self):
        self.surveyor = FollowerNodeMonitor(self, self.first, (), lambda: self.now)
        self.wait()

    def _holdings(self, there, _path, failed, **_):
        self.tasks.update(one.id for one in there)
        failed |= {one.id: "no raylite here" for one in there if one.id in self.broken}
        return {one.id: self._holding(one.id) for one in there if one.id not in self.broken}

    def _refusals(self, new):
        return {one.id: "no route" for one in new if one.id in self.refused}

    def _holding(self, node):
        numbers = sorted(self.journals.get(node, ()))
        journals = tuple(JournalDirectory(number, "system", node, node) for number in numbers)
        return DirectoryContents(None, *self.metadata.get(node, (None, 0)), journals)

    def _keep(self, there, path, record, members, following, _failed, options):
        self.options = {one.id: options for one in there}
        self.tasks.update(one.id for one in there)
        self._store([one.id for one in there], path, record, members, following)
        return len(there)

    def _store(self, there, _path, _record, members, following):
        self.metadata |= dict.fromkeys(there, (members, following))

    def _start(self, site):
        self.running[site.follower] = site.node
        self.journals.setdefault(site.node, set()).add(parse_follower_number(site.follower))

    async def live_nodes(self):
        return nodes.live_nodes()

    async def set_node_drain_requested(self, node, is_requested):
        self.drain_requests.append(node)

    async def start_followers(self, sites):
        pass

    async def scan_disks_and_start_followers(self, sites, *, spare, scope):
        return survey.scan_disks_and_start_followers(sites, SETTINGS, self._start, spare=spare, scope=scope)

    def wait(self, seconds=0.0):
        async def run():
            await self.surveyor.check_nodes_and_start_followers()
            for _ in range(int(seconds / 10)):
                self.now += 10
                await self.surveyor.check_nodes_and_start_followers()

        asyncio.run(run())

    def add(self, name, region="enam", **traits):
        self.alive[name] = Node(name, region, **traits)
        self.wait()

    def lose(self, *names):
        for name in names:
            del self.alive[name]
        self.wait()

    def drain(self, name):
        self.alive[name] = msgspec.structs.replace(self.alive[name], draining=True)
        self.wait()

    def start_spares(self):
        asyncio.run(self.surveyor.start_spare_followers())

    @property
    def followers(self):
        return Counter(site.node for site in asyncio.run(self.surveyor.available_follower_locations()))


def choices(**options):
    found = scheduling.actor_placement_options(Wish(**options))
    selectors = [one["label_selector"][nodes.NODE_ID_LABEL] for one in (found, *found["fallback_strategy"])]
    return [set(re.fullmatch(r"in\((.+)\)", one)[1].split(",")) for one in selectors]


def test_worker_that_came_for_a_task_is_scanned_once_and_gets_nothing(monkeypatch):
    cluster = Cluster(monkeypatch, [HEAD])
    cluster.add("task")
    cluster.add("later")
    cluster.lose("later")
    cluster.wait(10 * EXTRA_FOLLOWER_START_DELAY_SECONDS)
    assert (cluster.followers, cluster.tasks["task"]) == ({"head": 5}, 1)
    assert set.union(*choices(node="task", failed=frozenset({"head"}))) == {"head"}
    assert [one.id for one in asyncio.run(cluster.surveyor.nodes_eligible_for_actors())] == ["head"]
    assert [one.id for one in scheduling.storage_nodes()] == ["head"]


def test_worker_without_raylite_is_no_problem_and_is_soon_left_alone(monkeypatch):
    cluster = Cluster(monkeypatch, [HEAD, Node("gpu", "enam", gpu=True)], broken={"gpu"})
    cluster.wait(60 * EXTRA_FOLLOWER_START_DELAY_SECONDS)
    assert (cluster.failed, cluster.surveyor.problem_messages) == ({}, ())
    assert cluster.tasks["gpu"] < 9


def test_labelled_node_is_taken_once_its_disk_works(monkeypatch):
    cluster = Cluster(monkeypatch, [HEAD], broken={"new"})
    cluster.add("new", storage_opt_in_label=True)
    cluster.wait(10 * EXTRA_FOLLOWER_START_DELAY_SECONDS)
    assert "no raylite here" in cluster.surveyor.problem_messages[0]
    cluster.broken.clear()
    cluster.wait(EXTRA_FOLLOWER_START_DELAY_SECONDS)
    assert (cluster.followers, cluster.surveyor.problem_messages) == ({"head": 5, "new": 1}, ())


def test_nodes_without_cold_storage_are_reported_and_taken_soon_after_a_long_outage(monkeypatch):
    with pytest.warns(RuntimeWarning, match="2 nodes without access to cold storage"):
        cluster = Cluster(monkeypatch, [HEAD, *workers(2)], refused={"w0", "w1"}, take_autoscaled=False)
    cluster.wait(40 * EXTRA_FOLLOWER_START_DELAY_SECONDS)
    cluster.add("gpu", gpu=True)  # its scan skips the refused nodes
    assert "(w0, w1)" in cluster.surveyor.problem_messages[0]
    cluster.lose("w1")
    assert "(w0)" in cluster.surveyor.problem_messages[0]
    assert cluster.followers == {"head": 5}
    cluster.refused.clear()
    cluster.wait(EXTRA_FOLLOWER_START_DELAY_SECONDS)
    assert ({*cluster.followers}, cluster.surveyor.problem_messages) == ({"head", "w0"}, ())


def test_other_nodes_take_the_place_of_one_without_cold_storage(monkeypatch):
    cluster = Cluster(monkeypatch, workers(7), refused={"w0"})
    cluster.lose("w1")
    assert ({*cluster.followers}, cluster.surveyor.problem_messages) == ({"w2", "w3", "w4", "w5", "w6"}, ())


def test_node_with_a_journal_needs_no_cold_storage_to_return(monkeypatch):
    journals = {f"w{number}": {4 - number} for number in range(5)}
    cluster = Cluster(monkeypatch, workers(4), journals=journals, refused=journals)
    cluster.add("w4")
    assert cluster.followers == dict.fromkeys(journals, 1)


@pytest.mark.parametrize("count", [1, 5])
def test_new_system_does_not_start_on_too_few_nodes_with_cold_storage(monkeypatch, count):
    with pytest.raises(Unreachable, match="On node w0: no route"):
        Cluster(monkeypatch, workers(count), refused={"w0"}, required_nodes=count)


def test_start_by_a_program_leaves_autoscaled_workers_until_a_rebalance(monkeypatch):
    with pytest.warns(RuntimeWarning, match="raylite rebalance"):
        cluster = Cluster(monkeypatch, [HEAD, *workers(6, autoscaled=True)], take_autoscaled=False)
    assert cluster.followers == {"head": 5}
    assert len(asyncio.run(cluster.surveyor.expand_followers_to_more_nodes())) == 4
    assert (len(cluster.followers), cluster.plan.goal.count) == (5, 5)


def test_lost_node_is_replaced_at_once_by_one_that_works(monkeypatch):
    cluster = Cluster(monkeypatch, workers(8))
    cluster.broken.add("w5")
    cluster.lose("w0")
    assert set(cluster.followers) == {"w1", "w2", "w3", "w4", "w6"}


def test_replacement_that_comes_late_is_taken_and_the_next_node_is_not(monkeypatch):
    cluster = Cluster(monkeypatch, workers(3))
    cluster.lose("w0")
    cluster.wait(2 * EXTRA_FOLLOWER_START_DELAY_SECONDS)
    assert cluster.followers.total() == 5
    cluster.restart_registry()
    assert cluster.followers.total() == 5
    cluster.add("replacement", autoscaled=True)
    cluster.add("task", autoscaled=True)
    assert set(cluster.followers) == {"w1", "w2", "replacement"}


def test_loss_of_all_labelled_nodes_does_not_open_the_others(monkeypatch):
    cluster = Cluster(monkeypatch, [HEAD, *workers(2, storage_opt_in_label=True)])
    cluster.lose("w0", "w1")
    cluster.wait(2 * EXTRA_FOLLOWER_START_DELAY_SECONDS)
    assert not cluster.followers
    with pytest.raises(Unreachable, match=STORAGE_NODE_LABEL):
        choices()


def test_journal_keeps_its_follower_whatever_the_labels(monkeypatch):
    old = [
        Node("a", "enam", storage_opt_in_label=False),
        Node("b", "enam", spot=True),
        Node("c", "enam", gpu=True),
    ]
    cluster = Cluster(monkeypatch, [HEAD, *old], journals={"head": {0, 1}, "a": {2}, "b": {3}, "c": {4}})
    cluster.journals["d"] = {5}
    cluster.add("d", storage_opt_in_label=False)
    assert cluster.followers == {"head": 2, "a": 1, "b": 1, "c": 1, "d": 1}
    assert set.union(*choices()) == {"head"}


def test_draining_node_gets_spares_only_on_request_and_runs_no_task(monkeypatch):
    cluster = Cluster(monkeypatch, [HEAD, *workers(2)])
    tasks = cluster.tasks["w0"]
    cluster.drain("w0")
    cluster.wait(2 * EXTRA_FOLLOWER_START_DELAY_SECONDS)
    assert cluster.followers == {"head": 1, "w1": 2}
    cluster.start_spares()
    assert (cluster.followers, cluster.tasks["w0"]) == ({"head": 2, "w1": 3}, tasks)
    assert cluster.surveyor.draining_node_ids == {"w0"}
    assert "w0" in {site.node for site in asyncio.run(cluster.surveyor.followers_on_live_nodes())}
    assert choices(node="w0") == [{"w1"}, {"w1"}, {"w1", "head"}]


def test_only_node_keeps_working_while_it_drains(monkeypatch):
    cluster = Cluster(monkeypatch, [HEAD])
    cluster.drain("head")
    assert (cluster.followers, cluster.surveyor.draining_node_ids) == ({"head": 5}, set())
    cluster.add("new")
    cluster.start_spares()
    assert (cluster.followers, cluster.surveyor.draining_node_ids) == ({"new": 5}, {"head"})


def test_node_that_replaces_all_others_gets_their_metadata(monkeypatch):
    """No disk can be scanned then. Nodes that disagree about the first members would refuse the next start."""
    cluster = Cluster(monkeypatch, [HEAD])
    nodes.store_registry_members(Members((Member("follower:3", "later"),)))
    cluster.plan = msgspec.structs.replace(
        cluster.plan, next_follower_number=7
    )  # the nodes of 5 and 6 are down
    cluster.drain("head")
    cluster.add("new")
    cluster.start_spares()
    assert cluster.metadata["new"] == (FIRST_MEMBERS, 12)
    assert cluster.journals["new"] == {7, 8, 9, 10, 11}


def test_new_node_gets_the_options_of_the_running_system(monkeypatch):
    cluster = Cluster(monkeypatch, [HEAD])
    cluster.plan = msgspec.structs.replace(cluster.plan, options_revision=7)
    cluster.drain("head")
    cluster.add("new")
    cluster.start_spares()
    assert cluster.options["new"] == StoredOptions(7, SETTINGS.retention_seconds, SETTINGS.config, "off")


def test_draining_nodes_learn_the_numbers_of_their_successors(monkeypatch):
    """If the last node to stop is late at the next start, the others must not use its followers' numbers again."""
    cluster = Cluster(monkeypatch, workers(3))
    cluster.drain("w0")
    cluster.drain("w1")
    cluster.start_spares()
    early = {node: cluster._holding(node) for node in ("w0", "w1")}
    assert survey.next_follower_number(early, ()) > max(cluster.journals["w2"])


def test_journal_of_a_draining_node_is_found_after_a_quick_restart(monkeypatch):
    cluster = Cluster(monkeypatch, workers(5))
    cluster.drain("w0")
    cluster.add("other")
    cluster.journals["again"] = cluster.journals["w0"]
    cluster.add("again")
    cluster.lose("w0")
    cluster.wait(EXTRA_FOLLOWER_START_DELAY_SECONDS)
    assert cluster.followers["again"] == 1


def test_restarted_node_gets_its_follower_while_ray_still_lists_its_former_id(monkeypatch):
    cluster = Cluster(monkeypatch, workers(5, storage_opt_in_label=True))
    cluster.surveyor.restarting_node_ids = ("w0",)
    cluster.drain("w0")
    cluster.journals["again"] = {0}
    cluster.add("again", storage_opt_in_label=True)
    assert (cluster.running["follower:0"], cluster.followers["again"]) == ("again", 1)
    cluster.lose("w0")
    assert cluster.drain_requests == []


@pytest.mark.parametrize("label", [True, None])
def test_empty_node_supersedes_a_silent_one_once_ray_declares_that_dead(monkeypatch, label):
    cluster = Cluster(monkeypatch, workers(5, storage_opt_in_label=label))
    cluster.broken.add("w0")
    cluster.add("empty", storage_opt_in_label=label)
    assert cluster.drain_requests == []
    cluster.lose("w0", "w1")
    cluster.wait(20)
    assert cluster.drain_requests == ["w0"]


def test_node_that_was_there_before_supersedes_no_node(monkeypatch):
    cluster = Cluster(monkeypatch, workers(6))
    del cluster.alive["w0"]
    cluster.restart_registry()
    assert (cluster.followers["w5"], cluster.drain_requests) == (1, [])


def test_third_node_gets_enough_followers_to_tolerate_the_loss_of_the_first(monkeypatch):
    cluster = Cluster(monkeypatch, workers(1, storage_opt_in_label=True))
    cluster.add("second", storage_opt_in_label=True)
    cluster.add("third", storage_opt_in_label=True)
    assert sorted(cluster.followers.values()) == [1, 2, 5]


def test_substitute_and_named_region_take_a_node(monkeypatch):
    cluster = Cluster(monkeypatch, workers(7))
    members = [site.follower for site in cluster.first]
    calls = mock.Mock(
        find_responsive_followers=mock.AsyncMock(side_effect=[[], ["follower:5"], ["follower:5"]])
    )
    bootstrapper = LogBootstrapper(calls, cluster.surveyor, Regions(), lambda _: False, tuple, None)
    for _ in range(2):
        assert (
            asyncio.run(bootstrapper.choose_replacement_follower("id", "enam", members[1:], members[:1]))
            == "follower:5"
        )
    assert calls.find_responsive_followers.await_count == 3, "a substitute is named only once it has started"
    cluster.add("far", "weur", autoscaled=True)
    assert asyncio.run(cluster.surveyor.regions()) == ("enam",)
    asyncio.run(cluster.surveyor.ensure_followers_in_regions(("", "weur", "apac")))
    assert asyncio.run(cluster.surveyor.regions(cached=True)) == ("enam", "weur")
    assert len(cluster.followers) == 7


def test_ray_restarts_an_actor_on_its_node_or_else_on_a_held_one(monkeypatch):
    Cluster(monkeypatch, workers(7))
    first, *rest = choices()
    assert len(first) == 1
    assert rest == [{"w0", "w1", "w2", "w3", "w4"}]
    assert choices(node="w3")[0] == {"w3"}


@pytest.mark.parametrize("name", ["primary:shop", "replica:shop:weur", "host:weur:0:weur"])
def test_ray_gets_only_nodes_in_the_allowed_regions(monkeypatch, name):
    cluster = Cluster(monkeypatch, [*workers(2), Node("e0", "weur"), Node("e1", "weur")])
    ray_cluster = RayCluster(SETTINGS, mock.Mock())
    monkeypatch.setattr(ray_cluster, "_start_actor", start_actor := mock.AsyncMock())
    entry = DatabaseEntry("id", "shop", FIRST_MEMBERS, "weur", (), "auto", 0, allowed_regions=("weur",))
    arguments = (
        (host_wish(name),)
        if is_host(name)
        else (database_wish(entry, name), primary_or_replica_config(entry, name))
    )
    asyncio.run(ray_cluster.start_process(name, *arguments))
    assert set(re.findall(r"\b[ew]\d\b", str(start_actor.await_args.args[2]))) == {"e0", "e1"}
    cluster.lose("e0", "e1")
    with pytest.raises(Unreachable, match="must stay in weur"):
        asyncio.run(ray_cluster.start_process(name, *arguments))


def test_start_without_a_usable_node_names_the_label(monkeypatch):
    with pytest.raises(Unreachable, match=STORAGE_NODE_LABEL):
        Cluster(monkeypatch, [Node("head", "enam", head=True, storage_opt_in_label=False)])


@pytest.mark.parametrize(
    ("labels", "resources", "traits"),
    [
        ({}, {"CPU": 1.0, "GPU": 0.0}, {"cpus": 1}),
        ({STORAGE_NODE_LABEL: "True"}, {"GPU": 1.0}, {"storage_opt_in_label": True, "gpu": True}),
        (
            {STORAGE_NODE_LABEL: "no", "ray.io/accelerator-type": "A100"},
            {},
            {"storage_opt_in_label": False, "gpu": True},
        ),
        ({"ray.io/market-type": "spot"}, {}, {"spot": True}),
        ({}, {"node:__internal_head__": 1.0}, {"head": True}),
    ],
)
def test_node_is_read_from_rays_record(labels, resources, traits):
    record = {"NodeID": "a", "NodeManagerAddress": "10.0.0.1", "Labels": labels, "Resources": resources}
    assert nodes.node_from_ray_record(record) == Node("a", "local", address="10.0.0.1", **traits)
    assert nodes.node_from_ray_record(record, {"a"}).draining
    assert nodes.node_from_ray_record(record, (), {"a"}).autoscaled


def test_actor_avoids_a_dead_node_that_ray_still_lists(monkeypatch):
    cluster = Cluster(monkeypatch, workers(5))
    assert "w1" in str(scheduling.actor_placement_options(Wish(node="w1")))
    cluster.silent.add("w1")
    assert "w1" not in str(scheduling.actor_placement_options(Wish(node="w1")))
