"""The threads and connections that the databases of a process share."""

from __future__ import annotations

import asyncio
import threading

import pytest

from raylite.actors.cold import connections, marker, pools
from raylite.actors.cold.access import ArchiveJobRunner, RevocableArchiveAccess
from raylite.actors.cold.folder_store import open_store
from raylite.protocol.errors import ForeignDirectory, Unreachable
from raylite.protocol.regions import Regions
from raylite.protocol.system import Settings
from raylite.runtime.platform.executor import ConcurrencyLimitedExecutor, DaemonThreadPoolExecutor


def test_idle_thread_exits_and_is_replaced_on_demand():
    pool = DaemonThreadPoolExecutor(1, "test", idle_seconds=0.001)
    thread = pool.submit(threading.current_thread).result(30)
    thread.join(30)
    assert not thread.is_alive()
    assert pool.submit(int, "1").result(30) == 1


def test_forked_child_does_not_count_on_the_threads_of_its_parent():
    pool = DaemonThreadPoolExecutor(1, "test")
    pool._pid, pool._workers = 0, [threading.Thread()]  # a child inherits the list, but no running thread
    assert pool.submit(int, "1").result(30) == 1


def test_hanging_lane_occupies_one_thread():
    pool, release = DaemonThreadPoolExecutor(2, "test"), threading.Event()
    hanging = ConcurrencyLimitedExecutor(pool)
    futures = [hanging.submit(release.wait, 60) for _ in range(4)]
    assert ConcurrencyLimitedExecutor(pool).submit(int, "1").result(30) == 1
    release.set()
    assert all(future.result(30) for future in futures)


def test_lanes_take_turns():
    pool, release, order = DaemonThreadPoolExecutor(1, "test"), threading.Event(), []
    pool.submit(release.wait, 30)
    lanes = {"a": ConcurrencyLimitedExecutor(pool), "b": ConcurrencyLimitedExecutor(pool)}
    futures = [lanes[name].submit(order.append, name) for name in "aaabb"]
    release.set()
    for future in futures:
        future.result(30)
    assert "".join(order) == "ababa"


def test_at_most_two_restore_checks_run_at_once():
    running, most = [], []

    async def drill():
        async with pools.acquire_restore_check_slot():
            running.append(None)
            most.append(len(running))
            await asyncio.sleep(0.005)
            running.pop()

    async def main():
        await asyncio.wait_for(asyncio.gather(*(drill() for _ in range(8))), 30)

    asyncio.run(main())
    assert max(most) <= 2


def test_marker_check_is_shared_until_it_expires(tmp_path, monkeypatch):
    address, now = str(tmp_path), [100.0]
    monkeypatch.setattr(connections, "boottime", lambda: now[0])
    marker.claim_store(open_store(address), marker.OwnerMarker("old"))
    store = connections.connect(address, "old")
    marker.take_over_store(open_store(address), marker.OwnerMarker("new"), "old")
    assert connections.connect(address, "old") is store
    now[0] += connections.STORE_OWNERSHIP_CHECK_TTL_SECONDS
    with pytest.raises(ForeignDirectory):
        connections.connect(address, "old")


def test_running_job_sends_no_request_after_the_fence(tmp_path):
    marker.claim_store(open_store(str(tmp_path)), marker.OwnerMarker("system"))
    access = RevocableArchiveAccess(Settings("system", "", b"", Regions(), cold=str(tmp_path)), "database")

    def job():
        store = access.open_archive().store
        store.put("objects/before", b"")
        access.fence()
        store.put("objects/after", b"")

    with pytest.raises(Unreachable, match="the primary stopped"):
        asyncio.run(ArchiveJobRunner(access, pools.create_maintenance_executor()).run_in_thread(job))
    assert [path.name for path in (tmp_path / "objects").iterdir()] == ["before"]
