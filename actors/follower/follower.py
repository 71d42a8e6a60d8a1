"""The durability follower actor (docs/internals/architecture.md).

It opens the journal, passes replication messages to `LogStore`, and reports silent primaries to the registry.
"""

from __future__ import annotations

import asyncio
import os
from collections.abc import Awaitable
from contextlib import closing
from functools import partial
from math import inf

from raylite.actors.cold.catch_up import open_archive
from raylite.actors.cold.node_check import probe_cold_storage
from raylite.actors.cold.prefetch import prefetch
from raylite.actors.cold.recovery import read_archived_history
from raylite.actors.core.history import LogHistory
from raylite.actors.follower.disk_space import DiskSpaceMonitor, is_nearly_full
from raylite.actors.follower.erasure import JournalEraser
from raylite.actors.follower.journal import Journal
from raylite.actors.follower.log_store import LogStore
from raylite.actors.follower.ownership import JournalOwner, delete_journal_files
from raylite.actors.service.service import ActorService
from raylite.actors.storage.directory import remove_oldest_directories
from raylite.actors.storage.files import FileSystem, RealFileSystem
from raylite.actors.storage.fork_clones import ForkClones
from raylite.actors.storage.mounts import network_file_system_type, network_file_system_warning
from raylite.actors.storage.node_files import (
    erase_database_files,
    remove_database_files,
    remove_expired_files,
)
from raylite.protocol import limits
from raylite.protocol.errors import (
    Corrupt,
    Error,
    ForeignDirectory,
    StorageFailed,
    StorageFull,
    Unreachable,
    UnsupportedVersion,
)
from raylite.protocol.jurisdictions import id_suffix_of
from raylite.protocol.query import error_to_failure
from raylite.protocol.replication import messages as m
from raylite.protocol.status import ActorStatus
from raylite.protocol.system import Settings, primary_or_replica_directory
from raylite.runtime.platform import log, progress, threads
from raylite.runtime.platform.machine import boottime, describe_exception
from raylite.runtime.platform.retry import retry
from raylite.runtime.platform.work_queue import WorkQueue
from raylite.runtime.ports.cluster import ActorEnvironment
from raylite.runtime.ports.registry import FindFormerMemberships
from raylite.runtime.stream.codec import WireMessage
from raylite.runtime.stream.connection import Connection, DeferredReply
from raylite.runtime.stream.handshake import Endpoint
from raylite.runtime.stream.server import connect, reject_all_requests

_DISK_FULL_ADVICE_TEXT = "Free space on that disk. The follower then resumes automatically"
_MEMBERSHIP_CHECK_PAUSE_SECONDS = 0.25
"""The pause between two requests that ask the registry whether this follower still belongs to leaderless databases.

It keeps many such databases from overloading the registry.
"""
_COLD_CHECK_PAUSE_SECONDS = 5.0
"""The pause before each of a new follower's checks of cold storage. A recovery takes the store over meanwhile."""
_EXPIRED_FILE_CHECK_SECONDS = 3600.0
_FILLING_DISK_CHECK_SECONDS = 30.0
_MIN_UNUSED_SECONDS_ON_FILLING_DISK = 600.0
_REMOVAL_WAIT_SECONDS = 30.0
TICK_INTERVAL_SECONDS = m.MIN_LEASE_SECONDS / 20


class Follower(ActorService):
    """The actor that durably stores the replicated logs of many databases in one journal on its node's disk.

    `_log_store` is None until the journal is open. `_open_error` says why opening it failed.
    """

    def __init__(
        self,
        name: str,
        region: str,
        directory: str,
        settings: Settings,
        environment: ActorEnvironment,
        files: FileSystem | None = None,
    ) -> None:
        """Start opening the journal in `directory`, which is relative to the node's data directory.

        `files` replaces the operating system's files as the journal's disk.
        """
        super().__init__(name, region, settings, environment)
        self._journal_directory = self.data_subdirectory(directory)
        self._file_system = files
        self._disk_space = DiskSpaceMonitor()
        self._log_store: LogStore | None = None
        self._eraser: JournalEraser | None = None
        self._open_error: Error | None = None
        self._open_attempted = asyncio.Event()
        self._cold_check_lock = asyncio.Lock()
        self._next_cold_checks: dict[str, float] = {}
        self._cold_problems: dict[str, str] = {}
        self._fork_clones = ForkClones(self.data_subdirectory(""))
        self._jobs = WorkQueue(self.spawn)
        self.spawn(self._open_journal_and_serve())

    async def endpoint(self) -> Endpoint:
        """Return the follower's address, once the journal is open or the first attempt to open it has failed."""
        await self._open_attempted.wait()
        return await super().endpoint()

    async def prefetch_database_file(self, database_id: str) -> None:
        """Download a database file from cold storage, for a primary that is about to move to this node."""
        await prefetch(
            self.settings,
            database_id,
            self.data_subdirectory(primary_or_replica_directory(database_id, "primary")),
        )

    async def check_cold_storage(self, database_id: str) -> None:
        """Raise an `Error` if the database has cold storage that this node cannot read."""
        if self.settings.cold:
            await asyncio.to_thread(open_archive, self.settings, database_id)

    async def find_cold_storage_problem(self) -> str:
        """Return why this node cannot read, write, list or delete objects in cold storage, or ""."""
        try:
            await asyncio.to_thread(probe_cold_storage, self.settings)
        except Error as error:
            return error.summary
        return ""

    async def node_health(self) -> tuple[str, Endpoint]:
        """Return why this node's disk cannot take primaries, or "", and where this follower listens."""
        if isinstance(self._open_error, Unreachable):
            return self._open_error.summary, await super().endpoint()
        return "" if self._has_disk_space() else "the disk is full", await super().endpoint()

    async def ping_head(self) -> None:
        """Return once Ray's head has responded to this node. Otherwise no process could start here."""
        await self.environment.ping_head()

    async def can_reach(self, endpoint: Endpoint) -> bool:
        """Return whether an actor accepts a connection from this node, for a caller that cannot reach it."""
        try:
            (await self._connect_as_witness(endpoint)).close()
        except Error:
            return False
        return True

    async def is_journal_full_at(self, endpoint: Endpoint) -> bool:
        """Ask another follower whether its journal lacks space, for a caller that cannot reach it."""
        with closing(await self._connect_as_witness(endpoint)) as connection:
            reply = await connection.call(m.FindMissingLogsRequest("", ()), limits.PEER_UNRESPONSIVE_SECONDS)
        return isinstance(reply, m.FindMissingLogsReply) and not reply.has_disk_space

    async def _connect_as_witness(self, endpoint: Endpoint) -> Connection:
        seconds = limits.PEER_UNRESPONSIVE_SECONDS
        return await connect(self.identity, endpoint, reject_all_requests, tls=self.tls, seconds=seconds)

    def _has_disk_space(self) -> bool:
        """Return whether this node's disk has space for primaries. The preallocated journal outlasts their files."""
        files = self._file_system or RealFileSystem()
        # Only the journal notices an exceeded quota.
        is_journal_full = (
            not self._log_store.has_disk_space
            if self._log_store
            else isinstance(self._open_error, StorageFull)
        )
        try:
            free_bytes, total_bytes = files.free_and_total_bytes(self.data_subdirectory(""))
        except OSError:  # a new follower has not created the directory yet
            return not is_journal_full
        return self._disk_space.has_space(0 if is_journal_full else free_bytes, total_bytes, boottime())

    async def check_event_loop_health(self, pid: int) -> progress.EventLoopHealth:
        """Return whether the event loop of the process `pid` on this node is stalled, and its CPU time."""
        return await progress.probe_event_loop_health(pid)

    # Requests

    def handle_request(
        self, connection: Connection | None, payload: WireMessage
    ) -> WireMessage | Awaitable[WireMessage | None] | None:
        """Handle a replication message. Messages are handled in order of arrival.

        Until the journal is open, this raises `Unreachable` or the error that keeps it closed, such as `StorageFull`.
        """
        if self.is_fenced:
            raise Unreachable(self.name, "the follower has stopped")
        if self._log_store is None:
            raise self._open_error or Unreachable(self.name, "the follower has not opened its journal yet")
        if type(payload) is m.AppendRequest:
            return self._log_store.receive(payload)
        if type(payload) is m.AppendGroupRequest:
            return self._log_store.receive_group(payload)
        if isinstance(payload, m.FindMissingLogsRequest):
            return self._log_store.find_missing_logs(payload)
        if isinstance(payload, m.ListUncompactedLogsRequest):
            return self._log_store.list_uncompacted_logs()
        if not isinstance(payload, m.FollowerRequest):
            raise Unreachable(self.name, f"a follower does not accept {type(payload).__name__} requests")
        match payload:
            case m.DeleteDatabaseLogRequest():
                return self._remove_database_files_then_reply(payload, self._log_store.receive(payload))
            case m.CompactLogRequest() if self._is_cold_check_due(payload.database_id):
                return self._compact_log(self._log_store, payload)
            case _:
                return self._log_store.receive(payload, connection)

    async def _compact_log(self, logs: LogStore, payload: m.CompactLogRequest) -> WireMessage | None:
        """Drop a log's old entries, which the primary has archived in cold storage, and return the reply.

        Raise instead if this node cannot read cold storage.
        """
        # One check at a time, because it may hang. The others wait: a hibernating primary asks only once.
        try:
            async with asyncio.timeout(limits.LOG_READ_TIMEOUT_SECONDS):
                await self._cold_check_lock.acquire()
        except TimeoutError:
            reason = "the follower is still checking its access to cold storage"
            raise Unreachable(self.name, reason) from None
        try:
            if self._is_cold_check_due(payload.database_id):
                await self._check_cold_storage_readable(payload.database_id)
        finally:
            self._cold_check_lock.release()
        if self.is_fenced:
            raise Unreachable(self.name, "the follower has stopped")
        return await _await_reply_if_deferred(logs.receive(payload))

    def _is_cold_check_due(self, database: str) -> bool:
        return boottime() >= self._next_cold_checks.get(id_suffix_of(database), 0.0)

    async def _check_cold_storage_until_readable(self, database: str) -> None:
        """Let `status` report a node without access even if no primary asks for a compaction."""
        await asyncio.sleep(_COLD_CHECK_PAUSE_SECONDS)
        await retry(
            lambda: self._check_cold_storage_readable(database), {Error: inf}, _COLD_CHECK_PAUSE_SECONDS
        )

    async def _check_cold_storage_readable(self, database: str) -> None:
        """Raise if this node cannot read the database's cold storage, and record the problem for `status`."""
        suffix = id_suffix_of(database)
        try:
            await asyncio.to_thread(open_archive, self.settings, database)
        except Error as error:
            self._cold_problems[suffix] = error.summary
            raise
        self._cold_problems.pop(suffix, None)
        self._next_cold_checks[suffix] = boottime() + limits.LOG_COMPACTION_DELAY_SECONDS

    async def _remove_database_files_then_reply(
        self, request: m.DeleteDatabaseLogRequest, reply: WireMessage | DeferredReply[WireMessage]
    ) -> WireMessage:
        """Delete a dropped database's files on this node, then reply. Reply `NoSuchLog` while some data remains."""
        answer = await _await_reply_if_deferred(reply)
        if not isinstance(answer, m.DeleteDatabaseLogReply):
            return answer
        assert self._eraser is not None, "it is created with the log store"
        database = request.database_id
        unfinished = m.NoSuchLog(database, 0, is_database_deleted=True)
        remove = erase_database_files if request.erase else remove_database_files
        try:  # first, because it frees space
            await threads.run_in_thread(remove, self.data_subdirectory(""), database)
        except Unreachable:
            answer = unfinished
        except OSError as error:
            reason = f"the files of database {database} cannot be deleted: {describe_exception(error)}"
            answer = error_to_failure(Unreachable(self.name, reason))
        return unfinished if request.erase and not await self._eraser.erase(database) else answer

    # The journal

    async def _open_journal_and_serve(self) -> None:
        """Open the journal, retrying while the disk is full or failing, and then run the follower's periodic tasks.

        Everything recovered from the journal is durable. The journal is never opened if its directory has another
        owner, no owner or an unknown version. The follower then rejects all requests, and `status` says why.
        """
        owner = JournalOwner(self.name, self.settings.system_id)
        while self._log_store is None:
            try:
                journal = await self._open_journal(owner)
                self._log_store = LogStore(
                    journal,
                    self.spawn,
                    self.environment.crash_and_restart_actor,
                    self.write_batcher,
                    lease_seconds=self.settings.config.lease_seconds,
                )
            except (ForeignDirectory, Corrupt, UnsupportedVersion) as error:
                self._open_error = error
                self._open_attempted.set()
                return
            except (StorageFull, StorageFailed, OSError) as error:
                self._open_error = error if isinstance(error, StorageFull) else self._disk_error(error)
                self._open_attempted.set()
                await asyncio.sleep(limits.DISK_FULL_RETRY_SECONDS)
        self._open_error = None
        self._open_attempted.set()
        self._eraser = JournalEraser(self._log_store, self.data_subdirectory(""))
        self.spawn(self._eraser.serve_requests())
        self.spawn(self._eraser.expire_periodically())
        self.spawn(self._report_silent_primaries(self._log_store))
        for seconds, work, what in (
            (_EXPIRED_FILE_CHECK_SECONDS, self._remove_unused_database_copies, "delete expired files"),
            (_FILLING_DISK_CHECK_SECONDS, self._make_room_on_disk, "make room on the disk"),
            (limits.UNUSED_FORK_FILE_EXPIRY_SECONDS / 4, self._remove_unused_fork_clones, "delete clones"),
        ):
            self._jobs.every(seconds, work, f"could not {what}", delay_seconds=seconds)
        if self.settings.cold:  # without cold storage, no log is ever compacted
            seconds = limits.IDLE_LOG_MEMBERSHIP_CHECK_SECONDS / 4
            drop = partial(self._drop_obsolete_logs, self._log_store)
            self._jobs.every(
                seconds, drop, "could not drop the logs of moved databases", delay_seconds=seconds
            )
            for store in self.settings.cold_stores_used_in(self.region):
                self.spawn(self._check_cold_storage_until_readable(f"any{store.id_suffix}"))
        await self._run_tick_loop(self._log_store)

    def _disk_error(self, error: StorageFailed | OSError) -> Unreachable:
        return Unreachable(
            f"the disk of {self._journal_directory} is failing",
            error.reason if isinstance(error, StorageFailed) else describe_exception(error),
            "Repair or replace that disk. The follower then resumes automatically.",
        )

    async def _open_journal(self, owner: JournalOwner) -> Journal:
        def work() -> Journal:
            journal = Journal.open(
                self._journal_directory, owner, self._file_system, segment_bytes=limits.SEGMENT_BYTES
            )
            # This node may have joined after the startup check.
            if kind := network_file_system_type(self._journal_directory):
                log.write_log_event(
                    log.LogEvent(
                        "problem", network_file_system_warning(str(self.data_subdirectory("")), kind)
                    )
                )
            return journal

        return await threads.run_in_thread(work, discard=Journal.close)

    async def _run_tick_loop(self, logs: LogStore) -> None:
        while True:
            logs.tick(boottime())
            await logs.wait_until_tick_is_needed()
            await asyncio.sleep(TICK_INTERVAL_SECONDS)

    def _disk_space_problems(self) -> list[str]:
        full = self._log_store.disk_full_error if self._log_store else self._open_error
        if full is not None:
            return [_describe_journal_problem(full)]
        if self._log_store is None or self._log_store.has_disk_space:
            return []
        return [
            f"the disk of {self._journal_directory} has no space for the next segment of "
            "the journal. A database rejects writes when fewer than a quorum of its followers have space. "
            f"{_DISK_FULL_ADVICE_TEXT}"
        ]

    async def _report_silent_primaries(self, logs: LogStore) -> None:
        """Periodically report to the registry each primary that has sent no heartbeat for two lease periods.

        Only primaries that were active since this follower started are reported. If the registry's own primary is
        silent, the call itself replaces it.
        """
        gone: set[str] = set()
        lease_seconds = self.settings.config.lease_seconds
        while True:
            await asyncio.sleep(lease_seconds / 4)
            missed = logs.databases_with_silent_primary(boottime(), lease_seconds)
            reported = [name for name in missed if name not in gone][
                : limits.MAX_UNRESPONSIVE_PRIMARIES_PER_REPORT
            ]
            if reported:
                gone.update(await self.environment.actor_client.report_unresponsive_primaries(reported))
                await asyncio.sleep(lease_seconds)

    async def _drop_obsolete_logs(self, logs: LogStore) -> None:
        """Drop this follower's logs of databases that have moved to other followers.

        All logs share one journal. No primary compacts these, so they would keep its segment files from being
        deleted until the disk is full.
        """
        seconds = limits.IDLE_LOG_MEMBERSHIP_CHECK_SECONDS
        leaderless = logs.leaderless_databases(boottime(), seconds)
        failure = None
        for start in range(0, len(leaderless), limits.DATABASES_PER_MEMBERSHIP_CHECK):
            if "" in self._cold_problems:  # current members cannot compact either
                break
            asked = leaderless[start : start + limits.DATABASES_PER_MEMBERSHIP_CHECK]
            try:
                registry = self.environment.actor_client.registry
                for database in await registry.perform(FindFormerMemberships(self.name, tuple(asked))):
                    history = await asyncio.to_thread(self._read_cold_storage_log_history, database)
                    if logs.is_leaderless(database, boottime(), seconds):
                        logs.drop_obsolete_log(database, history)
            except Error as error:  # one damaged archive must not hold up the later batches
                failure = error
            await asyncio.sleep(_MEMBERSHIP_CHECK_PAUSE_SECONDS)
        if failure is not None:
            raise failure

    def _read_cold_storage_log_history(self, database: str) -> LogHistory | None:
        return read_archived_history(open_archive(self.settings, database))

    async def _remove_unused_database_copies(self) -> None:
        """Delete the files that nothing uses. The pause before the first run lets restarted actors take theirs."""
        await threads.run_in_thread(remove_expired_files, self.data_subdirectory(""))

    async def _make_room_on_disk(self) -> None:
        """Delete the oldest files of sleeping, hibernating and moved databases while the disk is nearly full."""
        files, root = self._file_system or RealFileSystem(), self.data_subdirectory("")
        try:
            await threads.run_in_thread(
                remove_oldest_directories,
                root / "databases",
                _MIN_UNUSED_SECONDS_ON_FILLING_DISK,
                lambda: not is_nearly_full(*files.free_and_total_bytes(root)),
            )
        except OSError as error:
            raise self._disk_error(error) from error

    async def _remove_unused_fork_clones(self) -> None:
        seconds = limits.UNUSED_FORK_FILE_EXPIRY_SECONDS
        await threads.run_in_thread(self._fork_clones.remove_unused, boottime(), seconds)

    async def stop(self) -> None:
        """Stop serving, fsync the pending writes and close the journal."""
        await super().stop()
        logs = self._log_store
        self._log_store = None  # a second stop must not close the descriptors again
        if logs is not None:
            logs.close()

    async def delete_journal(self) -> None:
        """Stop serving, and delete the journal. No database may use this follower. Safe to repeat.

        The caller must then kill the actor. Otherwise it restarts with an empty journal, in case it is needed.
        """
        abandoned = Unreachable(self.name, "the follower has deleted its journal, but was not removed")
        asyncio.get_running_loop().call_later(
            _REMOVAL_WAIT_SECONDS, self.environment.crash_and_restart_actor, abandoned
        )
        await self.stop()
        try:
            await threads.run_in_thread(
                delete_journal_files, self._file_system or RealFileSystem(), self._journal_directory
            )
        except OSError as error:
            raise self._disk_error(error) from error

    async def storage_problems(self) -> tuple[str, ...]:
        """Return the problems because of which the registry moves no logs here. A failing job is none of them."""
        lost = self._log_store.corrupt_database_ids if self._log_store else []
        damaged = [
            f"the follower discarded its corrupt log of database {database}. The log is rebuilt "
            "automatically from the other followers"
            for database in lost
        ]
        unseen = [
            f"the follower cannot compact its journal without cold storage: {problem}. Older writes are only in cold "
            "storage, so this node is no full copy: losing the nodes that can read it can lose every database in it"
            + "".join(
                f". {one.move_advice}"
                for one in self.settings.cold_stores
                if one.id_suffix == suffix and "://" not in one.cold
            )
            for suffix, problem in self._cold_problems.items()
        ]
        conflicts = [
            f"data loss: this former follower of database {database} holds committed log entries up to "
            f"{commit_position} that the database lacks. "
            f"Run `raylite resolve NAME` on a cluster node to save the follower's state as a "
            "SQLite file"
            for database, commit_position in (
                self._log_store.diverged_commits_by_database.items() if self._log_store else ()
            )
        ]
        unerased = self._eraser.problems if self._eraser else []
        return (
            *conflicts,
            *damaged,
            *unseen,
            *unerased,
            *self._disk_space_problems(),
            *self.listen_port_errors(),
        )

    async def status(self) -> ActorStatus:
        state = "storing" if self._log_store is not None else "opening its journal"
        return ActorStatus(
            self.name,
            "follower",
            self.region,
            os.getpid(),
            state,
            databases=self._log_store.database_log_count if self._log_store else 0,
            problems=(*await self.storage_problems(), *self._jobs.problem_messages),
            syncs=self._log_store.journal.fsync_count if self._log_store else 0,
            sync_seconds=self._log_store.journal.total_fsync_seconds if self._log_store else 0.0,
        )


def _describe_journal_problem(error: Error) -> str:
    """Return the text, with advice, that `status` reports when the journal cannot be opened or written."""
    if isinstance(error, StorageFull):
        return f"the journal's disk is full: {error.summary}. {_DISK_FULL_ADVICE_TEXT}"
    advice = "Restart the follower with an empty directory." if isinstance(error, Corrupt) else error.advice
    return f"the journal cannot be opened: {error.summary}. {advice}"


async def _await_reply_if_deferred(answer: WireMessage | DeferredReply[WireMessage]) -> WireMessage:
    return await answer if isinstance(answer, asyncio.Future) else answer
