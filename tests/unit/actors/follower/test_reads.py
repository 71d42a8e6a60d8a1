"""A follower reads only the chunks that a caller asks for and still awaits, and the most urgent first."""

import asyncio
from functools import partial
from types import SimpleNamespace

import pytest
from tests.support.log_disk import Disk
from tests.support.log_model import chunk_of, entries, position_of
from tests.unit.actors.follower.life import Life

from raylite.actors.follower import log_store, read_queue
from raylite.protocol import limits
from raylite.protocol.bookmark import empty_log_bookmark
from raylite.protocol.quorum import Member, Members
from raylite.protocol.replication import messages as m
from raylite.protocol.replication.messages import ReadPriority


class CountingDisk(Disk):
    bytes_read = 0

    def pread(self, descriptor, size, offset):
        self.bytes_read += size
        return super().pread(descriptor, size, offset)


async def write_backlog(life, names, count):
    """Interleave the logs of these databases. Return a request for each whole log, with its chunks."""
    logs, requests = {name: entries(name, count) for name in names}, {}
    for name in names:
        incarnation = (await life.ask(m.CreateLogRequest(name))).incarnation
        await life.ask(
            m.BootstrapLogRequest(name, incarnation, Members((Member("follower:1", incarnation),)))
        )
        requests[name] = m.ReadChunksRequest(name, incarnation, empty_log_bookmark(name), 1 << 20)
    for number in range(count):
        for name, log in logs.items():
            before = position_of(log[number - 1]) if number else empty_log_bookmark(name)
            chunks, end = [chunk_of(log[number]).encoded], position_of(log[number])
            await life.ask(
                m.AppendRequest(name, requests[name].incarnation, number, 1, "dir", before, chunks, end, end)
            )
        life.logs.tick(float(number))
    return {requests[name]: [chunk_of(one).encoded for one in log] for name, log in logs.items()}


@pytest.mark.parametrize("restarts", [False, True])
def test_backlog_is_read_once(restarts, monkeypatch):
    async def main():
        life = Life(disk := CountingDisk())
        logs = await write_backlog(life, "abcdef", 30)
        if restarts:
            disk.kill()
            life = Life(disk)
        for request, chunks in logs.items():
            ranges = life.logs._logs[request.database_id].stored_log.unindexed_ranges
            disk.bytes_read = 0
            found = (await life.ask(request)).chunks
            assert len(ranges) > 1
            assert found == chunks[: len(found)]
            assert sum(len(one.packed_chunks) for one in ranges) == 24 * len(found)
            assert disk.bytes_read < 1.2 * sum(map(len, found))

    monkeypatch.setattr(log_store, "_READ_SLICE_SECONDS", 60.0)
    asyncio.run(main())


def test_slow_read_replies_with_what_it_has(monkeypatch):
    async def main():
        life = Life(Disk())
        ((request, chunks),) = (await write_backlog(life, "a", 3)).items()
        assert (await life.ask(request)).chunks == chunks[:1]

    monkeypatch.setattr(log_store, "_READ_SLICE_SECONDS", 0.0)
    asyncio.run(main())


def test_read_of_a_log_that_was_dropped_meanwhile_is_no_corruption():
    async def main():
        life = Life(Disk())
        (request,) = await write_backlog(life, "a", 60)
        reply = life.ask(request)
        life.logs.drop_obsolete_log("a")
        life.logs.tick(1000.0)
        assert isinstance(await asyncio.wait_for(reply, 10), m.PositionNotFound)
        assert not life.crashes

    asyncio.run(main())


def serve(reads, busy_seconds=0.0):
    """Submit (priority, caller) pairs while the disk is busy. Return the numbers of the served and the rejected."""
    served, rejected, tasks = [], [], []

    async def run(number):
        served.append(number)

    async def main():
        queue = read_queue.ReadQueue(lambda work: tasks.append(asyncio.create_task(work)))
        for _ in range(read_queue.MAX_RUNNING_READS):
            queue.submit(ReadPriority.UPLOAD, None, partial(asyncio.sleep, busy_seconds), pytest.fail)
            await asyncio.sleep(0)
        for number, (priority, caller) in enumerate(reads):
            queue.submit(priority, caller, partial(run, number), partial(rejected.append, number))
        await asyncio.gather(*tasks)

    asyncio.run(main())
    return served, rejected


def test_takeover_is_served_before_catch_up_and_uploads():
    priorities = (ReadPriority.UPLOAD, ReadPriority.CATCH_UP, ReadPriority.UPLOAD, ReadPriority.TAKEOVER)
    assert serve([(one, None) for one in priorities]) == ([3, 1, 0, 2], [])


def test_read_is_dropped_after_its_connection_has_closed():
    assert serve([(ReadPriority.UPLOAD, SimpleNamespace(is_open=one)) for one in (False, True)]) == ([1], [0])


def test_read_that_waits_too_long_is_rejected(monkeypatch):
    monkeypatch.setattr(limits, "LOG_READ_QUEUE_SECONDS", 0.0)
    assert serve([(ReadPriority.UPLOAD, None)], 0.2) == ([], [0])


def test_full_queue_of_uploads_does_not_reject_a_takeover(monkeypatch):
    monkeypatch.setattr(read_queue, "MAX_WAITING_READS", 1)
    priorities = (ReadPriority.UPLOAD, ReadPriority.UPLOAD, ReadPriority.TAKEOVER)
    assert serve([(one, None) for one in priorities]) == ([2, 0], [1])
