"""A membership change, interrupted by a power failure of all machines at each write to any follower's journal.

The real state machines exchange messages, and each follower stores its changes in a real journal on a disk in memory.
After each failure the journals are reopened, and another primary that knows only the first members takes over. It must
have every committed entry, use the newest membership in its log, and commit an entry of its own.
"""

from __future__ import annotations

from collections.abc import Sequence

import pytest
from tests.scenarios import seats
from tests.scenarios.names import DATABASE, Entries, member_of, members_of
from tests.scenarios.script import Command
from tests.scenarios.world import World
from tests.support.log_disk import Disk, PowerLoss
from tests.support.log_model import opened

from raylite.actors.core import follower
from raylite.actors.core.leader import CommitPositionAdvanced
from raylite.actors.core.log_effects import JournalWriteEffect, StoreInitialMembers
from raylite.actors.core.primary import PrimaryStateMachine
from raylite.actors.follower.journal import Journal
from raylite.actors.follower.records import JournalRecord, StoreFollowerJoined
from raylite.protocol.bookmark import Bookmark

OLD, NEW = "a,b,c", "b,c,d"
EVERYONE = ("a", "b", "c", "d")
CHANGE = f"""
leader p epoch=1 at=0/0 members={OLD} directory=one
p connected a
p connected b
p connected c
p propose 1/1
*->*
p replayed
p propose 1/2*2
*->*
p change {NEW}
p connected d
*->*
p propose 1/3{{{OLD}|{NEW}}}
*->*
p propose 1/4
*->*
p propose 1/5{{{NEW}}}
*->*
p propose 1/6
*->*
"""


class Stored(World):
    """A world whose followers have journals. `committed` lists the positions that a primary has committed, in order."""

    def __init__(self, disks: dict[str, Disk], entries: Entries | None = None) -> None:
        super().__init__()
        self.entries = entries or self.entries
        self.committed: list[Bookmark] = []
        self.journals = {name: opened(disk) for name, disk in disks.items()}
        for name, journal in self.journals.items():
            self.cores[name] = started(journal)

    def play(self, text: str) -> None:
        for line in text.strip().splitlines():
            self.run(Command.parse(line))

    def _carry_out(self, name: str, effects: Sequence[seats.Effect], executor: str = "") -> None:
        """Fsync what a follower stores before its reply is sent."""
        self.committed += [one.position for one in effects if isinstance(one, CommitPositionAdvanced)]
        if name in self.journals:
            changes = [
                one
                for one in effects
                if not isinstance(one, follower.SendReply | follower.ReadChunksAtJournalOffsets)
            ]
            store(self.journals[name], changes)
        super()._carry_out(name, effects, executor)


def store(journal: Journal, changes: Sequence[object]) -> None:
    records = [
        JournalRecord(DATABASE, change) for change in changes if isinstance(change, JournalWriteEffect)
    ]
    assert len(records) == len(changes)
    if records:
        journal.write(records)
        journal.sync()


def started(journal: Journal) -> follower.FollowerLog:
    """A follower's core as it starts with what its journal has."""
    found = journal.recovered_logs[DATABASE]
    assert not found.is_discarded_as_corrupt, "a power loss is not corruption"
    return follower.FollowerLog(
        DATABASE, found.incarnation, found.stored_log, promised=found.promised_epoch, started=0.0
    )


def bootstrapped() -> dict[str, Disk]:
    """The disks of four followers, of which three are the first members."""
    disks = {name: Disk(seed) for seed, name in enumerate(EVERYONE)}
    for name, disk in disks.items():
        journal = opened(disk)
        joined = JournalRecord(DATABASE, StoreFollowerJoined(member_of(name).incarnation))
        base = [JournalRecord(DATABASE, StoreInitialMembers(members_of(OLD)))] if name in OLD else []
        journal.write([joined, *base])
        journal.sync()
        journal.close()
        disk.steps = 0
    return disks


def taken_over(disks: dict[str, Disk], entries: Entries) -> Stored:
    """Run another primary until it has committed an entry."""
    world = Stored(disks, entries)
    world.play(f"primary q members={OLD} directory=two")
    for _ in range(10):
        world.play("wait 3\nq tick\na tick\nb tick\nc tick\nd tick\n*->*")
    core = world.cores["q"]
    assert isinstance(core, PrimaryStateMachine)
    assert core.leader is not None, "nobody takes over"
    window = core.leader.chunk_window
    world.play(
        "\n".join(f"q connected {name}" for name in EVERYONE if member_of(name) in core.followers_to_connect)
    )
    world.play(
        f"*->*\nq propose {core.epoch}/{window.position_before_chunk(window.end_chunk_ordinal).sequence + 1}z\n*->*"
    )
    return world


def check(disks: dict[str, Disk], before: Stored) -> None:
    for disk in disks.values():
        disk.lose_power()
    world = taken_over(disks, before.entries)
    core = world.cores["q"]
    assert isinstance(core, PrimaryStateMachine)
    assert core.leader is not None
    last = next(name for name in world.entries.positions if name.endswith("z"))
    log = [chunk.position for chunk in world.entries.path(last)]
    assert set(before.committed) <= set(log), "a committed entry is gone"
    assert world.committed[-1] == log[-1], "the next primary commits nothing"
    named = [chunk.new_members for chunk in world.entries.path(last) if chunk.new_members]
    assert core.leader.members == (named[-1] if named else members_of(OLD))


@pytest.mark.slow
def test_a_change_of_members_survives_the_loss_of_all_power_at_every_write() -> None:
    whole = bootstrapped()
    before = Stored(whole)
    before.play(CHANGE)
    assert before.entries.positions["1/6"] in before.committed
    core = before.cores["p"]
    assert isinstance(core, PrimaryStateMachine)
    assert core.leader is not None
    assert core.leader.members == members_of(NEW)
    failures = [(name, step) for name, disk in whole.items() for step in range(1, disk.steps + 1)]
    assert len(failures) > 40
    for name, step in failures:
        disks = bootstrapped()
        disks[name].lose_at = step
        world: Stored | None = None
        try:
            world = Stored(disks)
            world.play(CHANGE)
        except PowerLoss:
            pass
        else:
            raise AssertionError(f"step {step} of {name} did not come")
        if world is not None:
            check(disks, world)
