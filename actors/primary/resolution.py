"""Carries out an operator's decision to keep this primary's history, after it reported a conflicting one."""

from __future__ import annotations

import asyncio
import shutil
from collections.abc import Awaitable, Callable, Sequence
from functools import partial
from pathlib import Path

from raylite.actors.features.files.transfers import SnapshotWithLogPosition
from raylite.actors.primary.archiving import ArchiveManager
from raylite.actors.primary.replay import ArchivedLogReplayer, recover_database_file
from raylite.actors.primary.replicator import Replicator
from raylite.actors.service.service import ActorService
from raylite.actors.storage.directory import DatabaseDirectory
from raylite.actors.storage.files import RealFileSystem, translate_disk_full
from raylite.protocol import limits
from raylite.protocol.bookmark import Bookmark
from raylite.protocol.errors import Error, NotPrimary, Unreachable
from raylite.protocol.replication import messages as m
from raylite.runtime.platform import log, threads
from raylite.runtime.platform.machine import token_hex


class LogConflictResolver:
    """Implements `raylite resolve`, which keeps this primary's history when a follower or cold storage has another.

    Each step is safe to repeat, and returns messages that say what it did.
    """

    def __init__(self, service: ActorService, replicator: Replicator) -> None:
        self._actor = service
        self._replicator = replicator
        self._state_machine = replicator.state_machine

    def allow_takeover_with_data_loss(self) -> list[str]:
        """Let a starting primary take over although its followers lack a committed entry, which is then lost."""
        takeover = self._state_machine.takeover
        if not takeover.is_blocked_on_absent_members:
            return []
        messages = self._write_audit_record(
            f"accepted the loss of the missing log entries up to {takeover.min_adoptable_log_position}"
        )
        takeover.set_min_adoptable_position(None)
        return [messages]

    async def reset_conflicting_followers(self, others: Sequence[str]) -> list[str]:
        """Save each follower's conflicting log as a SQLite file, then empty that log, so that the follower can rejoin.

        Args:
            others: Followers to check besides the members. A former member may have such a log too.
        """
        leader = self._state_machine.leader
        history = self._state_machine.log_history
        if leader is None or history is None:
            raise NotPrimary(self._state_machine.database_name, self._state_machine.epoch)
        followers = sorted({*others, *(one.follower for one in self._state_machine.followers_to_connect)})
        inspect = m.LogStatusRequest(self._state_machine.database_id)
        requests = (self._actor.request_over_new_connection(one, inspect) for one in followers)
        answers = await asyncio.gather(*requests, return_exceptions=True)
        # The entries of a newer primary would look like a conflict.
        if not await self._replicator.has_lease():
            raise NotPrimary(self._state_machine.database_name, self._state_machine.epoch)
        messages: list[str] = []
        for follower, holding in zip(followers, answers, strict=True):
            if isinstance(holding, Error):
                messages.append(f"could not check {follower}, because it does not respond")
            elif isinstance(holding, BaseException):
                raise holding
            elif isinstance(holding, m.LogStatusReply) and not history.contains(holding.commit_position):
                path = await self._save_conflicting_log(follower, holding)
                messages.append(
                    self._write_audit_record(
                        f"saved the conflicting data of {follower} as {path} on "
                        f"{self._actor.environment.node_address()}"
                    )
                )
                await self._actor.request_over_new_connection(
                    follower,
                    m.CreateLogRequest(holding.database_id, incarnation_to_replace=holding.incarnation),
                )
        return messages

    async def supersede_cold_storage_history(
        self, archiving: ArchiveManager, take_snapshot: Callable[[], Awaitable[SnapshotWithLogPosition]]
    ) -> list[str]:
        """Supersede a conflicting history in cold storage with this primary's history. Return messages that say so.

        Raises:
            NotPrimary: The other history has reached this primary's epoch. The primary restarts in a higher epoch,
                and the caller must repeat the request.
        """
        foreign = await archiving.find_diverged_archive_position()
        leader = self._state_machine.leader
        if foreign is None:
            return []
        if leader is None or not await self._replicator.has_lease():
            raise NotPrimary(self._state_machine.database_name, self._state_machine.epoch)
        if foreign.epoch >= leader.epoch:
            await self._restart_primary_in_higher_epoch(foreign.epoch)
            raise NotPrimary(self._state_machine.database_name, self._state_machine.epoch)
        await archiving.resume_archive_from_live_snapshot(take_snapshot)
        return [
            self._write_audit_record(
                f"resumed uploads to cold storage, superseding the conflicting history that ends at {foreign}"
            )
        ]

    async def report_cold_storage_conflict(self, archiving: ArchiveManager) -> list[str]:
        """Return a message for the operator if cold storage holds a conflicting history, or else an empty list."""
        foreign = await archiving.find_diverged_archive_position()
        if foreign is None:
            return []
        return [f"did not change cold storage, which holds a conflicting history up to {foreign}"]

    async def _restart_primary_in_higher_epoch(self, epoch: int) -> None:
        core = self._state_machine
        self._replicator.stop()  # or the promises would fence this primary, and a fenced primary is not restarted
        try:
            requests = (
                self._actor.request_over_new_connection(
                    one.follower,
                    m.EpochPromiseRequest(
                        core.database_id, one.incarnation, 0, epoch, core.primary_data_directory_id
                    ),
                )
                for one in core.members.all_members
            )
            await asyncio.gather(*requests, return_exceptions=True)
        finally:
            self._actor.crash_after_short_delay(
                Unreachable(
                    self._actor.name,
                    "the primary is restarting in a higher epoch to resume uploads to cold storage",
                )
            )

    async def _save_conflicting_log(self, follower: str, holding: m.LogStatusReply) -> Path:
        """Save a follower's conflicting log as a SQLite file, and return the file's path.

        The file includes the follower's last entry, because that may have been acknowledged too.
        """

        async def read(
            after: Bookmark, max_bytes: int | None = None
        ) -> m.ReadChunksReply | m.PositionNotFound:
            request = m.ReadChunksRequest(
                holding.database_id,
                holding.incarnation,
                after,
                limits.FOLLOWER_LOG_BYTES_PER_READ if max_bytes is None else max_bytes,
            )
            reply = await self._actor.request_over_new_connection(follower, request)
            if not isinstance(reply, m.ReadChunksReply | m.PositionNotFound):
                raise Unreachable(follower, "the follower no longer has the conflicting log")
            return reply

        folder = self._actor.data_subdirectory("lost")
        target = folder / f"{self._state_machine.database_name}-{holding.last_entry_position}.sqlite"
        scratch = folder / f"scratch-{token_hex(8)}"
        with translate_disk_full(folder):
            directory = await threads.run_in_thread(
                DatabaseDirectory.create_and_lock, scratch, 0.0, discard=DatabaseDirectory.unlock
            )
            try:
                advance = ArchivedLogReplayer(
                    self._actor.settings, holding.database_id, holding.last_entry_position
                )
                generation = await recover_database_file(
                    read, advance, directory, holding.database_id, holding.last_entry_position
                )
                await threads.run_in_thread(_move_file_durably, generation.database_path, target)
            finally:
                directory.unlock()
                await threads.run_in_thread(partial(shutil.rmtree, scratch, ignore_errors=True))
        return target

    def _write_audit_record(self, text: str) -> str:
        log.write_audit_record(
            log.AuditRecord(
                "", f"resolve: {text}", self._state_machine.database_name, log.AUDIT_OUTCOME_SUCCEEDED
            )
        )
        return text


def _move_file_durably(source: Path, target: Path) -> None:
    files = RealFileSystem()
    descriptor = files.open(source)
    try:
        files.fdatasync(descriptor)
    finally:
        files.close(descriptor)
    source.replace(target)
    files.sync_directory(target.parent)
    files.sync_directory(target.parent.parent)
