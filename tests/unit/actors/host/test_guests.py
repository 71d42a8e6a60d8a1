"""A host follows versioned assignments, and starts and stops its guests safely."""

from __future__ import annotations

import asyncio
from types import SimpleNamespace

import pytest
from tests.support.virtual_loop import run

from raylite.actors.host import guest, guests
from raylite.actors.host.guests import HostedActorSupervisor
from raylite.actors.service.assignments import AssignmentCheck
from raylite.actors.service.idle_timer import IdleTimer
from raylite.protocol import limits
from raylite.protocol.config import DEFAULT_CONFIG
from raylite.protocol.errors import Unreachable
from raylite.protocol.hosting import ActorNotHostedReply, GuestListPage, HostActorAssignments
from raylite.protocol.quorum import Members
from raylite.protocol.status import Work
from raylite.protocol.system import PrimaryConfig, primary_actor_name
from raylite.runtime.ports.peers import PeerActorClient


class Service:
    """Stands in for a primary. It opens in a second, and stops once `may_stop` is set."""

    has_opened = True
    identity = None
    overall_query_statistics = Work()

    def __init__(self, config, _settings, surroundings, hosting, _resumed):
        self.idle_timer = IdleTimer()
        self.name, self.environment, self.query_responder = (
            primary_actor_name(config.database),
            surroundings,
            self,
        )
        self.is_fenced = self.is_stopped = False
        self.may_stop = asyncio.Event()
        self.may_stop.set()
        hosting.host.started.append(self)

    def share_statistics_with_host_actor(self, _totals):
        pass

    def use_connections(self, _context):
        pass

    async def wait_until_started(self):
        await asyncio.sleep(1)

    async def ping(self):
        return self.name

    def fence(self):
        self.is_fenced = True

    async def stop(self):
        await self.may_stop.wait()
        self.is_stopped = True


def config_of(name):
    return PrimaryConfig(name, name, Members(()), "enam", "")


class Host:
    name = "host:enam:0"

    def __init__(self):
        self.started, self.tasks = [], []
        self.environment = self.query_responder = None
        self.settings = SimpleNamespace(config=DEFAULT_CONFIG)
        self.guests = HostedActorSupervisor(
            self, SimpleNamespace(host=self, assignment_check=AssignmentCheck())
        )

    def spawn(self, work):
        self.tasks.append(asyncio.create_task(work))

    async def assign(self, version, opened=(), closed=(), *, complete=False, request=0):
        configs = tuple(map(config_of, opened))
        if complete:
            self.guests.apply_list(GuestListPage(version, configs, request))
        else:
            closed = tuple(map(primary_actor_name, closed))
            await self.guests.apply_assignments(HostActorAssignments(version, configs, closed))

    def call(self, name):
        self.spawn(self.guests.call(primary_actor_name(name), "ping"))
        return self.tasks[-1]

    async def confirm(self, *names):
        """Answer the host's open questions, as a registry that has assigned these databases to it."""
        await asyncio.sleep(0.01)
        configs = {primary_actor_name(name): config_of(name) for name in names}
        check = self.guests.assignment_check
        check.on_answers({number: configs.get(actor) for number, actor in check.questions.items()})
        await asyncio.sleep(0.01)

    @property
    def running(self):
        return [one.name.removeprefix("primary:") for one in self.guests.running_guests()]


@pytest.fixture
def in_host(monkeypatch):
    monkeypatch.setattr(guest, "Primary", Service)
    monkeypatch.setattr(guests, "boottime", lambda: asyncio.get_running_loop().time())

    def play(case):
        async def main():
            host = Host()
            await case(host)
            await host.guests.stop()
            for task in host.tasks:
                task.cancel()
            await asyncio.gather(*host.tasks, return_exceptions=True)

        run(main())

    return play


def test_delayed_assignments_change_nothing(in_host):
    async def case(host):
        await host.assign(3, closed="a")
        await host.assign(2, "a")
        await host.assign(5, "b")
        await host.assign(4, closed="b")
        await host.assign(1, "a", complete=True)
        assert host.running == ["b"]
        await host.assign(7, "c", complete=True)
        await host.assign(6, "d")
        assert (host.running, [*host.guests.unopened]) == ([], ["primary:c"])

    in_host(case)


def test_delayed_assignment_is_ignored_after_its_close_was_forgotten(in_host, monkeypatch):
    monkeypatch.setattr(guests, "MAX_REMEMBERED_CLOSED_GUESTS", 2)

    async def case(host):
        await host.assign(2, closed="a")
        await host.assign(3, closed="bc")
        await host.assign(1, "a")
        assert not host.started

    in_host(case)


def test_failed_guest_is_fenced_at_once_and_restarts_only_with_a_newer_list(in_host):
    async def case(host):
        await host.assign(1, "ab")
        first, earlier = host.started[0], host.guests.pending_assignments_request_id
        first.environment.request_actor_exit()
        assert first.is_fenced
        await asyncio.sleep(30)
        await host.assign(2, "ab", complete=True, request=earlier)
        assert host.running == ["b"]
        await host.assign(3, "ab", complete=True, request=host.guests.pending_assignments_request_id)
        first.environment.crash_and_restart_actor(Unreachable("a", "a late fault of the first run"))
        assert sorted(host.running) == ["a", "b"]
        assert not host.guests.pending_assignments_request_id

    in_host(case)


def test_guest_that_keeps_failing_waits_longer_each_time(in_host):
    async def case(host):
        clock, waits = asyncio.get_running_loop().time, []
        await host.assign(1, "a")
        for version in range(2, 11):
            await host.assign(version, "a", complete=True, request=host.guests.pending_assignments_request_id)
            began = clock()
            host.started[-1].environment.crash_and_restart_actor(Unreachable("a", "a fault"))
            while not host.guests.pending_assignments_request_id:
                await asyncio.sleep(0.01)
            waits.append(clock() - began)
        assert waits[0] < 0.2
        assert 2 < waits[-1] <= guests.RESTART_BACKOFF.max_delay_seconds + 0.1

    in_host(case)


def test_successor_waits_until_the_earlier_run_has_stopped(in_host):
    async def case(host):
        await host.assign(1, "a")
        first = host.started[0]
        first.may_stop.clear()
        with pytest.raises(Unreachable, match="cannot be stopped"):
            await host.assign(2, closed="a")
        await host.assign(3, "a")
        await asyncio.sleep(limits.STUCK_SECONDS)
        assert (host.started, list(host.guests.guest_names_stuck_stopping)) == ([first], ["primary:a"])
        first.may_stop.set()
        await asyncio.sleep(0.1)
        assert (host.running, host.guests.guest_names_stuck_stopping, first.is_stopped) == (["a"], {}, True)

    in_host(case)


def test_unopened_primary_starts_only_for_a_request_that_the_registry_confirms(in_host):
    async def case(host):
        await host.assign(1, "abc", complete=True)
        await asyncio.sleep(60)
        kept, moved = host.call("a"), host.call("b")
        await asyncio.sleep(0.1)
        assert not host.started
        await host.confirm("a", "c")
        assert (await kept, await moved, host.running) == ("primary:a", ActorNotHostedReply(), ["a"])

    in_host(case)


def test_requested_primaries_open_before_those_that_only_need_an_upload(in_host):
    async def case(host):
        names = [f"n{number}" for number in range(150)]
        await host.assign(1, names, complete=True)
        for one in [*host.guests.unopened.values()]:
            host.guests._open_later(one)
        await host.confirm(*names)
        assert host.running == names[: guests.MAX_CONCURRENT_BACKGROUND_STARTS]
        for name in names[:50:-1]:
            host.call(name)
        await host.confirm(*names)
        assert len(host.running) == guests.MAX_CONCURRENT_PRIORITY_STARTS
        assert names[-1] in host.running
        for _ in range(60):
            await asyncio.sleep(1)
            await host.confirm(*names)
        assert sorted(host.running) == sorted(names)

    in_host(case)


def test_list_takes_effect_in_pages_and_a_missing_page_rejects_it(in_host):
    async def case(host):
        def send(version, names, number, *, is_last=False):
            host.guests.apply_list(GuestListPage(version, tuple(map(config_of, names)), 1, number, is_last))

        await host.assign(1, "ab")
        with pytest.raises(Unreachable, match="incomplete"):
            send(2, "c", 1, is_last=True)
        send(3, "c", 0)
        await host.assign(4, "e", closed="d")
        assert (host.running, host.guests.pending_assignments_request_id) == (["a", "b", "e"], 1)
        send(3, "bd", 1, is_last=True)
        assert (host.running, [*host.guests.unopened]) == (["b", "e"], ["primary:c"])
        assert not host.guests.pending_assignments_request_id

    in_host(case)


def test_many_stale_guests_stop_in_turns_unless_they_return(in_host, monkeypatch):
    monkeypatch.setattr(guests, "GUESTS_PER_MESSAGE", 2)

    async def case(host):
        await host.assign(1, "abcde")
        host.guests.apply_list(GuestListPage(2, ()))
        assert host.running == ["c", "d", "e"]
        host.guests.apply_list(GuestListPage(3, (config_of("e"),), is_last=False))
        await asyncio.sleep(1)
        assert host.running == ["e"]

    in_host(case)


def test_only_uploaded_primaries_that_nobody_uses_are_released(in_host, monkeypatch):
    async def find_uploaded(_host, unopened):
        return {one for one in unopened if one.name != "primary:e"}

    monkeypatch.setattr(guests, "read_uploaded_positions", find_uploaded)

    async def case(host):
        await host.assign(1, "abce", complete=True)
        await host.assign(2, "a")
        host.call("b")
        await asyncio.sleep(0.01)
        assert await host.guests.release_dormant_guests(3, [*map(primary_actor_name, "abcde")]) == [
            "primary:c"
        ]
        await host.assign(2, "c")
        assert len(host.guests) == 3

    in_host(case)


def test_lookups_of_many_guests_share_calls_to_the_registry():
    calls = []

    async def call(actor, _method, operation, *, seconds):
        if actor == "standby":
            raise Unreachable(actor, "there is none")
        calls.append(operation)
        if len(calls) > 1:
            raise Unreachable("the registry", f"no response within {seconds} s")
        return ["host:enam:0"] * len(operation.actors)

    async def case():
        peers, names = PeerActorClient(call), [f"primary:{number}" for number in range(500)]
        for refresh, expected_calls in ((False, 1), (False, 1), (True, 2)):
            found = await asyncio.gather(*(peers.locate_actor_process(one, refresh=refresh) for one in names))
            assert (set(found), len(calls)) == ({"host:enam:0"}, expected_calls)

    run(case())
