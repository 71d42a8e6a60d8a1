"""The chunks of a large entry, which the outbox reads from the WAL for each peer."""

import asyncio

import pytest

from raylite.actors.core.chunk import parse_chunks_metadata
from raylite.actors.core.entry_writer import LogEntryWriter
from raylite.actors.core.sending import SendAppend
from raylite.actors.core.window import RecentLogChunkWindow
from raylite.actors.primary.outbox import PeerOutbox
from raylite.policies.bookmark import empty_log_bookmark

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
        window, lambda _, chunks: sent.extend(chunks), lambda *lost: unavailable.append(lost), work.append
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
