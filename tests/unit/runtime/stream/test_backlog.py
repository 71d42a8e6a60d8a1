"""The results that wait for a socket: their memory, and who waits for whom."""

import asyncio

import pytest
from tests.support import virtual_loop
from tests.support.waiting import until
from tests.unit.runtime.stream.pairs import accepted, pair
from tests.unit.runtime.stream.pipes import World
from tests.unit.stream_world import LOOPS, run_on

from raylite.protocol import limits
from raylite.protocol.errors import NoReply, Overloaded
from raylite.protocol.query import Answer, Mode, Query, Rows, Statement, StatementMeta

MB = 1 << 20
META = StatementMeta(0.0, 0, 0, False, 0, 0, 0)


@pytest.fixture(autouse=True)
def _small_limits(monkeypatch):
    monkeypatch.setattr(limits, "UNSENT_RESULT_BYTES", 3 * MB)
    monkeypatch.setattr(limits, "MAX_UNSENT_RESULT_BYTES", 12 * MB)


def read(size, number=0, seconds=60.0, **fields):
    fields = {"expect_read": True, **fields}
    return Query(
        "db", fields.pop("mode", Mode.RUN), (Statement("", (size,)),), "", seconds, number=number, **fields
    )


class Reader:
    """Answers each query with a blob of the size that it names."""

    def __init__(self):
        self.runs = []
        self.peak_bytes = 0

    def __call__(self, connection, query):
        self.runs.append(query.number)
        self.peak_bytes = max(self.peak_bytes, connection.reply_backlog.size_bytes)
        return Answer(
            [Rows(("a",), [(bytes(query.statements[0].params[0]),)], META)], "", "", "", True, False
        )


def size_of(answer):
    return len(answer.results[0].rows[0][0])


@pytest.mark.parametrize("loop", LOOPS)
def test_large_results_wait_in_order_and_small_ones_overtake_them(loop):
    reader, arrived = Reader(), []

    async def body():
        async with pair(reader) as (connection, server):
            other = await accepted(server)
            connection._transport.pause_reading()
            queries = [read(2 * MB, number) for number in range(20)]
            queries += [read(1, 20), read(1, 21, mode=Mode.COMMIT, expect_read=False)]
            replies = [*map(connection.start_request, queries)]
            for number, reply in enumerate(replies):
                reply.add_done_callback(lambda _, number=number: arrived.append(number))
            await until(lambda: len(reader.runs) == 22)
            assert other.reply_backlog.size_bytes < 6 * MB
            connection._transport.resume_reading()
            assert [*map(size_of, await asyncio.gather(*replies))] == [2 * MB] * 20 + [1, 1]
            assert other.reply_backlog.size_bytes == 0

    run_on(loop, body)
    assert reader.peak_bytes < 8 * MB
    assert arrived.index(21) < 8
    assert [one for one in arrived if one < 20] == [*range(20)]
    assert max(map(reader.runs.count, range(22))) == 2


def test_channels_share_one_limit_and_clients_take_turns():
    reader = Reader()

    async def body():
        world = World()
        channels = [await world.open(f"guest-{number}", reader) for number in range(10)]
        replies = [one.start_request(read(2 * MB, 1, client=1)) for one in channels for _ in range(2)]
        replies.append(channels[-1].start_request(read(2 * MB, 2, client=2)))
        assert {*map(size_of, await asyncio.gather(*replies))} == {2 * MB}

    virtual_loop.run(body())
    assert reader.peak_bytes < 8 * MB
    assert reader.runs[21:].index(2) == 1


def test_full_socket_starts_no_read_but_continues_a_transaction():
    reader = Reader()

    async def body():
        world = World()
        channel = await world.open("guest", reader)
        write = channel.start_request(read(13 * MB, 1, expect_read=False))
        late = channel.start_request(read(1, 2, seconds=0.001))
        waiting = channel.start_request(read(1, 3))
        step = channel.start_request(read(1, 4, mode=Mode.ROLLBACK, transaction=b"t"))
        await asyncio.gather(write, waiting, step)
        assert (await late).error_class_name == "Overloaded"

    virtual_loop.run(body())
    assert reader.runs == [1, 4, 3]


def test_closed_channel_returns_its_part_of_the_limit():
    reader = Reader()

    async def body():
        world = World()
        closing, other = await world.open("closing", reader), await world.open("other", reader)
        lost = [closing.start_request(read(8 * MB)) for _ in range(3)]
        await asyncio.sleep(0.011)
        closing.abort("the test")
        assert {*map(type, await asyncio.gather(*lost, return_exceptions=True))} == {NoReply}
        replies = [other.start_request(read(2 * MB)) for _ in range(4)]
        assert {*map(size_of, await asyncio.gather(*replies))} == {2 * MB}

    virtual_loop.run(body())


@pytest.mark.parametrize("limit", ["CONNECTION_QUERIES", "MAX_UNSENT_BYTES_PER_CONNECTION"])
def test_commit_passes_the_queries_that_fill_its_connection(monkeypatch, limit):
    monkeypatch.setattr(limits, limit, 3)
    monkeypatch.setattr(limits, "MAX_REQUESTS_PER_CONNECTION", 4)
    write = Query("db", Mode.RUN, (Statement("", (bytes(2 * MB),)),), "", 60.0)

    async def body():
        committed = asyncio.get_running_loop().create_future()

        def handler(connection, query):
            return committed.set_result(None) if query.step else asyncio.shield(committed)

        channel = await World().open("guest", handler)
        waiting = [channel.start_request(write) for _ in range(4)]
        with pytest.raises(Overloaded):
            await waiting[-1]
        await channel.request(read(0, mode=Mode.COMMIT, expect_read=False, transaction=b"t", step=1))
        assert (await asyncio.gather(*waiting, return_exceptions=True))[0] is None

    virtual_loop.run(body())
