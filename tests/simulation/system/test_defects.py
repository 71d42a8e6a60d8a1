"""Defects that once were are put back, one at a time: a system must break then, and is well without them."""

from __future__ import annotations

import contextlib
import os
from collections.abc import Callable
from functools import partial
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any

import msgspec
import pytest
from raylite.actors.sqlite.thread import DatabaseThread
from tests.simulation.system import test_promises as promises
from tests.simulation.system import test_transactions as transactions
from tests.unit.actors.primary import test_file as primary_file
from tests.unit.actors.primary.test_file import Copy

from raylite.actors.core import messages as m
from raylite.actors.core.leader import Membership
from raylite.actors.core.log import HeldLog, LogIndex, StoreFounded
from raylite.actors.core.primary import Phase, PrimaryCore
from raylite.actors.core.takeover import Takeover
from raylite.actors.machine import wall_us
from raylite.actors.primary.archiving import Archiving
from raylite.actors.primary.file import PrimaryFile
from raylite.actors.primary.primary import Primary
from raylite.actors.primary.transactions import Transactions
from raylite.actors.registry.followers import Enlistment, base_of
from raylite.actors.registry.waking import Sleepers
from raylite.actors.replica import copy as replica_copy
from raylite.policies import limits
from raylite.policies.errors import Overloaded, Unreachable
from raylite.policies.query import Mode
from raylite.policies.quorum import Members

Patch = pytest.MonkeyPatch


class Defect(msgspec.Struct, frozen=True):
    """what: was wrong; put_back: makes it so again; breaks: the scenario that must fail then."""

    what: str
    put_back: Callable[[Patch], None]
    breaks: Callable[[], None]


def _founded_anew(patch: Patch) -> None:
    """With it go what keeps a follower from being told late, and an empty log from being believed."""

    def found(self: HeldLog, members: Any, base: Any) -> Any:
        if self.index.members is not None:
            return []
        if base is not None:
            return self.rebase(base)
        self.index = LogIndex(self.index.base, members)
        return [StoreFounded(members)]

    adopt = Takeover._adopt  # pyright: ignore[reportPrivateUsage]

    def adopted(self: Takeover, now: float) -> Any:
        for member, one in self.promises.items():
            known = min(one.confirmed, one.tail, key=lambda place: place.sequence)
            self.promises[member] = msgspec.structs.replace(one, confirmed=known)
        return adopt(self, now)

    patch.setattr(HeldLog, "found", found)
    patch.setattr(Membership, "name_again", _nothing)
    patch.setattr(Takeover, "_adopt", adopted)


def _forgets_proposals(patch: Patch) -> None:
    def replayed(self: PrimaryCore) -> Any:
        if self.phase is Phase.REPLAYING:
            self.phase = Phase.OPEN
        return []

    patch.setattr(PrimaryCore, "replayed", replayed)


def _leaves_sleepers(patch: Patch) -> None:
    async def look(_: Sleepers) -> bool:
        return True

    patch.setattr(Sleepers, "look", look)


def _keeps_damaged_copies(patch: Patch) -> None:
    patch.setattr(Primary, "_damaged", _nothing)


def _refuses_own_work(patch: Patch) -> None:
    """A few places are free while clients that were refused wait to ask again."""
    propose = Primary._propose  # pyright: ignore[reportPrivateUsage]

    async def refused(self: Primary, file: PrimaryFile, members: Members) -> None:
        if self._thread.waiting >= limits.WAITING_QUERIES - 16:  # pyright: ignore[reportPrivateUsage]
            raise Overloaded("primary", limits.WAITING_QUERIES)
        await propose(self, file, members)

    patch.setattr(Primary, "_propose", refused)


def _dates_by_its_clock(patch: Patch) -> None:
    def time_us(_: Primary) -> int:
        return wall_us()

    patch.setattr(Primary, "_time_us", time_us)


def _drops_sqlites_locks(patch: Patch) -> None:
    """Closing any descriptor of a file ends all locks that the process has on it."""
    snapshot = PrimaryFile.snapshot

    def opened_and_closed(self: PrimaryFile) -> Any:
        os.close(os.open(self._generation.database, os.O_RDONLY))  # pyright: ignore[reportPrivateUsage]
        return snapshot(self)

    patch.setattr(PrimaryFile, "snapshot", opened_and_closed)


def _opens_the_file_once_more() -> None:
    """Two processes have the file open, so this one is no simulation."""
    with TemporaryDirectory() as folder, contextlib.closing(Copy(Path(folder) / "primary")) as copy:
        copy.write("CREATE TABLE t (a)")
        primary_file.test_after_a_snapshot_nobody_else_copies_what_is_not_confirmed_into_the_file(
            copy, Path(folder)
        )


def _holds_snapshots_for_long(patch: Patch) -> None:
    """While one is held the WAL cannot start anew, and its bound is the usual one."""
    verify = Archiving.verify

    async def flushed_first(self: Archiving, snapshot: Any, goal: Any) -> Any:
        await self.flush(goal)
        return await verify(self, snapshot, goal)

    patch.setattr(Archiving, "verify", flushed_first)
    patch.setattr(PrimaryFile, "wal_bound", property(lambda _: limits.WAL_PAUSE_BYTES))


def _needs_cold_storage(patch: Patch) -> None:
    patch.setattr(replica_copy, "Error", Unreachable)  # all that it is ready for


def _waits_for_all_followers(patch: Patch) -> None:
    async def found(self: Enlistment, entry: Any) -> None:
        base = base_of(entry, entry.members)
        for one in entry.members.current:
            message = m.Found(entry.database_id, one.incarnation, entry.members, base)
            await self._found(one, message)  # pyright: ignore[reportPrivateUsage]

    patch.setattr(Enlistment, "found", found)


def _goes_on_after_a_lost_commit(patch: Patch) -> None:
    patch.setattr(PrimaryFile, "lost_commit", False)


def _lets_others_in(patch: Patch) -> None:
    def put(self: DatabaseThread, _holder: object, work: Any) -> None:
        self._jobs.put(work)  # pyright: ignore[reportPrivateUsage]

    patch.setattr(DatabaseThread, "_put", put)


def _keeps_what_was_left(patch: Patch) -> None:
    patch.setattr(Transactions, "_left", _nothing)


def _forgets_commits(patch: Patch) -> None:
    notes = PrimaryFile._notes  # pyright: ignore[reportPrivateUsage]

    def noted(self: PrimaryFile, executions: Any) -> bytes:
        if any(query.mode is Mode.COMMIT for query in self._asked):  # pyright: ignore[reportPrivateUsage]
            return b""
        return notes(self, executions)

    patch.setattr(PrimaryFile, "_notes", noted)


def _nothing(*_: Any) -> Any:
    return ()


DEFECTS: list[Defect] = [
    Defect(
        "a follower that is told late who the members are forgets what it holds",
        _founded_anew,
        promises.test_a_follower_that_missed_the_founding_keeps_what_it_has_acknowledged,
    ),
    Defect(
        "a primary forgets the end of a change of members that it finds half done",
        _forgets_proposals,
        promises.test_a_change_of_members_that_is_cut_between_its_two_entries_ends_and_others_can_follow,
    ),
    Defect(
        "nobody looks after the followers of databases that are asleep",
        _leaves_sleepers,
        promises.test_a_database_that_sleeps_survives_the_loss_of_three_disks_one_after_the_other,
    ),
    Defect(
        "a damaged copy stays",
        _keeps_damaged_copies,
        partial(promises.test_a_copy_that_is_damaged_is_made_anew, 4096),
    ),
    Defect(
        "a change of members is refused because clients wait",
        _refuses_own_work,
        promises.test_a_change_of_members_is_not_refused_because_clients_wait,
    ),
    Defect(
        "entries are dated by a clock that steps",
        _dates_by_its_clock,
        promises.test_a_wall_clock_that_is_wrong_moves_no_entry_in_time,
    ),
    Defect(
        "a snapshot drops the locks that SQLite has on the primary's file",
        _drops_sqlites_locks,
        _opens_the_file_once_more,
    ),
    Defect(
        "a snapshot is held while cold storage is waited for",
        _holds_snapshots_for_long,
        promises.test_while_a_state_is_compared_with_cold_storage_reads_and_writes_go_on,
    ),
    Defect(
        "a replica cannot start while cold storage refuses access",
        _needs_cold_storage,
        promises.test_cold_storage_that_refuses_access_keeps_no_replica_from_starting,
    ),
    Defect(
        "a follower that hangs is waited for whenever a database wakes",
        _waits_for_all_followers,
        promises.test_a_follower_that_hangs_holds_up_no_wake,
    ),
    Defect(
        "a primary goes on after a commit that it could not read back",
        _goes_on_after_a_lost_commit,
        promises.test_a_commit_that_cannot_be_read_back_ends_the_process_and_the_next_one_goes_on,
    ),
    Defect(
        "others write while a transaction is open",
        _lets_others_in,
        transactions.test_while_one_is_open_reads_go_on_and_writes_wait_in_order_within_their_time,
    ),
    Defect(
        "a transaction stays open though its caller has gone",
        _keeps_what_was_left,
        transactions.test_others_go_on_at_once_when_the_caller_of_one_is_gone,
    ),
    Defect(
        "nobody knows a transaction's COMMIT again",
        _forgets_commits,
        partial(
            transactions.test_a_commit_that_meets_the_end_of_its_primary_takes_effect_once_or_never,
            dies=False,
        ),
    ),
]


@pytest.mark.parametrize("defect", DEFECTS, ids=lambda one: one.what)
def test_it_is_noticed_that(defect: Defect, monkeypatch: Patch) -> None:
    """Without the defect the same scenario is a test of its own."""
    defect.put_back(monkeypatch)
    with pytest.raises(AssertionError):
        defect.breaks()
