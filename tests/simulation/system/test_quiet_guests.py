"""A host does not sample its quiet guests, and still reports every change in them."""

import asyncio
import sys
from collections import Counter

import pytest
from tests.simulation.system.helpers import core_of, insert, rows, until, used
from tests.simulation.system.placement import SHARED, ask, created, guests

from raylite.actors.host import followers, load, monitor
from raylite.actors.scheduler import resources
from raylite.protocol import limits
from raylite.protocol.operations import DeleteDatabase

pytestmark = pytest.mark.slow


def become_quiet_soon():
    load.QUIET_AFTER_SECONDS = resources.HOST_PAGE_CACHE_SECONDS = 1.0
    limits.METRICS_SECONDS = 1.0
    limits.DRILL_SECONDS = 1e9


def host_of(system, name):
    return system.find(name)[0].service


def parts_of(service, depth=5):
    """Return the ids of raylite's objects that the service's attributes lead to."""
    found, level = {id(service)}, [service]
    for _ in range(depth):
        values = (value for one in level for value in getattr(one, "__dict__", {}).values())
        level = [
            one
            for one in values
            if type(one).__module__.startswith("raylite.actors.") and id(one) not in found
        ]
        found.update(map(id, level))
    return found


async def calls_with(ids, seconds):
    """Count the calls and resumed coroutines, in all simulated processes, that have one of these objects."""
    calls = Counter()

    def count(frame, *_):
        is_ours = frame.f_globals.get("__name__", "").startswith("raylite.actors.")
        if is_ours and not ids.isdisjoint(map(id, frame.f_locals.values())):
            calls[frame.f_code.co_qualname] += 1

    before = sys.gettrace()
    sys.settrace(count)
    try:
        await asyncio.sleep(seconds)
    finally:
        sys.settrace(before)
    return calls


def test_idle_database_has_no_periodic_work():
    async def use(system, driver):
        become_quiet_soon()
        limits.LOG_COMPACTION_DELAY_SECONDS = 1000.0
        followers.MISSING_LOG_CHECK_INTERVAL_SECONDS = 1000.0
        # A host reads a fixed number of its guests, however many it has.
        load.MAX_REPORTED_IDLE_GUESTS = monitor._IDLE_GUESTS_PER_STATUS_CHECK = 0
        database = await created(driver, "a", "weur")
        await asyncio.sleep(12)
        ids = set()
        for name in ("primary:a", "replica:a:weur"):
            ids |= parts_of(system.service(name)) - parts_of(host_of(system, name))
        for member in core_of(system, "a").members.current:
            log = system.service(member.follower)._log_store._logs[database._executor.database_id]
            ids |= parts_of(log) - {id(log.epoch_promise_and_lease.host_lease)}
        ids -= {id(peer.host_lease) for peer in core_of(system, "a").leader.peers.values()}
        calls = await calls_with(ids, followers.FOLLOWER_LIST_REFRESH_SECONDS)
        # Only the host's watch on the followers looks at the database, once. The registry's audit may check each log.
        assert calls.pop("FollowerLog.commit_position", 0) <= 5
        assert calls["PrimaryStateMachine.followers_to_connect"] == 1, str(calls)
        assert calls.total() <= 5, str(calls)

    used(use, config=SHARED)


def test_positions_of_quiet_guests_reach_a_caller_that_polls_late():
    async def use(system, driver):
        become_quiet_soon()
        database = await created(driver, "a", "weur")
        await asyncio.sleep(8)
        polls = {}
        for name in ("primary:a", "replica:a:weur"):
            activity = host_of(system, name).guest_supervisor.activity
            assert not activity.active_guests
            poll = activity.log_positions_changed_since
            first = poll("", 0)
            activity.log_positions_changed_since = lambda *_, first=first: first  # for the routing actor
            assert first.changed_bookmarks_by_actor == {name: str(system.service(name).position)}
            polls[name] = poll, first.sender_process_id, first.version
        await insert(database, 1)
        await asyncio.sleep(4)
        for name, (poll, source, version) in polls.items():
            assert not host_of(system, name).guest_supervisor.activity.active_guests
            assert poll(source, version).changed_bookmarks_by_actor == {
                name: str(system.service("primary:a").position)
            }
            assert poll(source, version + 1).changed_bookmarks_by_actor == {}
        await ask(driver, DeleteDatabase(database="a"))
        await until(lambda: not guests(system))
        for name, (poll, source, version) in polls.items():
            assert poll(source, version + 2).changed_bookmarks_by_actor == {name: ""}

    used(use, config=SHARED)


def test_report_covers_quiet_guests_and_notices_their_next_query():
    async def use(system, driver):
        become_quiet_soon()
        load.MAX_REPORTED_IDLE_GUESTS = 1
        databases = {f"primary:{name}": await created(driver, name) for name in "abc"}
        host = max((host_of(system, name) for name in databases), key=lambda one: len(one.guest_supervisor))
        running = [*host.guest_supervisor.running_guests()][::-1]
        first, second, *_ = (one.name for one in running)
        for one in running:
            await insert(databases[one.name], 1)
        await asyncio.sleep(8)
        activity = host.guest_supervisor.activity
        assert not activity.active_guests
        assert activity.buffer_bytes == sum(one.memory_bytes for one in running) > 0

        async def idlest(*kept):
            return [name for name, _ in (await host.report(0.0, kept)).longest_idle_actors_and_seconds]

        assert (await idlest(), await idlest(first)) == ([first], [second])
        await rows(databases[first])
        assert await idlest() == [second]
        assert activity.buffer_bytes == sum(one.memory_bytes for one in running)
        await until(lambda: activity.rank_idle_and_busy_guests(())[1], 2)
        assert 0 < dict(activity.rank_idle_and_busy_guests(())[1])[first] <= 2, "earlier queries do not count"

    used(use, config=SHARED)
