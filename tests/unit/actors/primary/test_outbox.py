"""The chunks of a large entry, which the outbox reads from the WAL for each peer."""

import asyncio
from types import SimpleNamespace

import pytest

from raylite.actors.core.entry_writer import LogEntryWriter
from raylite.actors.core.sending import SendAppend
from raylite.actors.core.window import RecentLogChunkWindow
from raylite.actors.primary.outbox import PeerOutbox, SharedWalReads
from raylite.protocol import limits
from raylite.protocol.bookmark import empty_log_bookmark
from raylite.protocol.replication.chunk import parse_chunks_metadata

START = empty_log_bookmark("shop")
PAGES = 300


async def send_large_entry(overwritten_frames):
    wal = {frame: frame.to_bytes(4) * 1024 for frame in range(1, PAGES + 1)}
    window, writer = RecentLogChunkWindow(START), LogEntryWriter(1, START, 0, lambda: 0)
    for chunk in writer.create_write_entry(4096, PAGES, [(frame, frame) for frame in wal], wal.get):
        window.add(chunk)
    wal.update(dict.fromkeys(overwritten_frames, bytes(4096)))
    sent, unavailable, work = [], [], []
    outbox = PeerOutbox(
        window,
        lambda _, chunks: sent.extend(chunks),
        lambda *lost: unavailable.append(lost),
        work.append,
        SharedWalReads(),
    )
    outbox.send_or_queue(SendAppend("a", 1, START, 0, 2, writer.last_entry_position, START))
    await asyncio.gather(*work)
    return sent, unavailable, writer.last_entry_position


def test_chunks_from_the_wal_have_the_digest_of_the_entry():
    sent, unavailable, position = asyncio.run(send_large_entry([]))
    assert (parse_chunks_metadata(START, sent)[-1].position, unavailable) == (position, [])


@pytest.mark.parametrize("frame", [1, PAGES])
def test_overwritten_frame_is_never_sent(frame):
    sent, unavailable, _ = asyncio.run(send_large_entry([frame]))
    assert (sent, unavailable) == ([], [("a", 0)])


def test_peers_share_the_latest_reads():
    async def read_all(ordinals):
        shared, reads = SharedWalReads(), []
        chunk = SimpleNamespace(read_and_encode=lambda: reads.append(1))
        await asyncio.gather(*(shared.read(ordinal, chunk) for ordinal in ordinals))
        return len(reads)

    kept = limits.MAX_SHARED_WAL_READS
    assert asyncio.run(read_all([*range(kept)] * 5)) == kept
    assert asyncio.run(read_all([*range(kept + 1), 0])) == kept + 2
