"""Receives the primary's log at a replica, and applies it to the replica's database file.

The replication state machine, `core.ReplicaLog`, decides the changes. This module applies and publishes them.
"""

from __future__ import annotations

import asyncio
from collections.abc import Sequence

from raylite.actors.core import replica as core
from raylite.actors.replica.database import ReplicaDatabase, ReplicaFileChange, VisibleLogPositionTracker
from raylite.actors.service.idle_timer import IdleTimer
from raylite.actors.service.links import ReconnectingActorLink
from raylite.actors.service.service import ActorService
from raylite.policies.backoff import Backoff
from raylite.protocol import limits
from raylite.protocol.errors import Corrupt, Error, StorageFull, Unreachable
from raylite.protocol.replication import messages as m
from raylite.protocol.system import primary_actor_name
from raylite.runtime.platform.machine import boottime
from raylite.runtime.stream.codec import WireMessage
from raylite.runtime.stream.connection import Connection, HandlerResult

HOSTED_REPLICA_RECONNECT_BACKOFF = Backoff(0.1, 5.0)
"""The backoff between a hosted replica's attempts to connect to its primary.

Each attempt may query the registry, and hundreds of hosted replicas can lose their primaries at once.
"""


class LogSubscription:
    """Streams a primary's log to a replica. It connects when it is created, and reconnects until it is closed."""

    def __init__(
        self,
        service: ActorService,
        database: str,
        log: core.ReplicaLog,
        local: ReplicaDatabase,
        visible: VisibleLogPositionTracker,
        idle_timer: IdleTimer,
    ) -> None:
        self.replica_log_state = log
        self._actor = service
        self._name = database
        self._database = local
        self._visible_position = visible
        self._idle_timer = idle_timer
        self._last_primary_message_at: float | None = None
        self._primary_skips_idle_heartbeats = False
        self._timed_checkpoints: asyncio.Task[None] | None = None
        self._old_data_removal = service.spawn(local.remove_old_data())
        self.primary_link = ReconnectingActorLink(
            service,
            primary_actor_name(database),
            on_up=self._subscribe,
            on_down=lambda: None,
            handler=self._handle_replication_message,
            backoff=HOSTED_REPLICA_RECONNECT_BACKOFF if service.runs_in_host_actor else None,
        )
        # No client reads a hosted replica's file; the registry supervises hosts.
        if not service.runs_in_host_actor:
            service.spawn(self._write_heartbeats_and_watch_primary())

    def close(self) -> None:
        """Close the connection to the primary, and stop reconnecting."""
        self.primary_link.close()

    def _subscribe(self, connection: Connection) -> None:
        """Ask the primary to stream its log. A primary that is still starting refuses, and is dialled again."""
        log = self.replica_log_state
        service = self._actor
        message = m.ReplicaSubscribeRequest(
            log.database_id, service.name, service.region, log.reader_visible_position, log.epoch
        )
        connection.send_with_callback(message, lambda reply: self._on_subscribed(connection, reply))

    def _on_subscribed(self, connection: Connection, reply: WireMessage | Error | None) -> None:
        if isinstance(reply, Error):
            connection.close("the actor is not the primary, or is still starting")

    def _handle_replication_message(self, connection: Connection, payload: WireMessage) -> HandlerResult:
        """Handle one replication message from the primary, in order, and acknowledge it once it is applied.

        While the disk is full, appends are not acknowledged, so the primary resends them. A notice that the
        replica's log has diverged is still handled, because the primary sends it only once.
        """
        if self._actor.is_fenced:
            raise Unreachable(self._actor.name, "the replica has stopped")
        self._last_primary_message_at = boottime()
        match payload:
            case m.AppendRequest():
                self._primary_skips_idle_heartbeats = payload.omits_periodic_heartbeats
                if payload.uncapped_commit_position is not None:
                    self._database.set_catch_up_target(payload.uncapped_commit_position)
                if self._database.disk_full_error is not None:
                    return None
                effects = self.replica_log_state.receive(payload)
            case m.ReplicaLogDiverged():
                effects = self.replica_log_state.on_log_diverged(payload)
            case _:
                raise Unreachable(
                    self._actor.name, f"unexpected {type(payload).__name__} message from the primary"
                )
        return self._apply_replication_effects(effects)

    def _apply_replication_effects(self, effects: Sequence[core.Effect]) -> HandlerResult:
        """Apply the replication state machine's effects in order, and return the reply for the primary.

        Returns a future of the reply if the changes to the file were queued.
        """
        changes = list[ReplicaFileChange]()
        reply = None
        for effect in effects:
            if isinstance(effect, core.ReplyToLeader):
                reply = effect.message
            elif isinstance(effect, core.RebuildReplica):
                self._discard_file_and_restart(effect.reason)
                return None
            else:
                changes.append(effect)
        if not changes:
            return reply
        try:
            applied = self._database.apply_changes(changes)
        except Exception as error:  # noqa: BLE001 - it is judged as if the thread had met it
            return self._on_changes_applied(changes, reply, error)
        return (
            self._on_changes_applied(changes, reply, None)
            if applied is None
            else self._reply_when_applied(changes, reply, applied)
        )

    def _reply_when_applied(
        self, changes: Sequence[ReplicaFileChange], reply: WireMessage | None, applied: asyncio.Future[None]
    ) -> asyncio.Future[WireMessage | None]:
        deferred: asyncio.Future[WireMessage | None] = asyncio.get_running_loop().create_future()

        def end(applied: asyncio.Future[None]) -> None:
            stopped = Unreachable(self._actor.name, "the thread that applies log entries was stopped")
            error = stopped if applied.cancelled() else applied.exception()
            result = self._on_changes_applied(changes, reply, error)
            if not deferred.done():
                deferred.set_result(result)

        applied.add_done_callback(end)
        return deferred

    def _on_changes_applied(
        self, changes: Sequence[ReplicaFileChange], reply: WireMessage | None, error: BaseException | None
    ) -> WireMessage | None:
        """Advance the log position that readers see, after changes were applied to the database file.

        Return the reply for the primary, or None if the changes failed.
        """
        if self._actor.is_fenced:
            return None
        self._idle_timer.on_activity()
        if isinstance(error, StorageFull):
            self._actor.spawn(self._wait_for_disk_space(error))
            return None
        if error is not None:
            if not self._database.is_closing:
                self._crash_replica(error)
            return None
        for change in changes:
            if isinstance(change, core.PublishToReaders):
                self._visible_position.advance(change)
                if self._timed_checkpoints is None or self._timed_checkpoints.done():
                    self._timed_checkpoints = self._actor.spawn(self._database.keep_file_recent())
                if self._old_data_removal.done():
                    self._old_data_removal = self._actor.spawn(self._database.remove_old_data())
        if self._database.is_wal_over_limit:
            self._discard_file_and_restart(
                "a long-running read blocked checkpoints until the WAL reached its size limit"
            )
        elif self._database.is_checkpoint_due:
            self._actor.spawn(self._database.checkpoint())
        return reply

    async def _wait_for_disk_space(self, error: StorageFull) -> None:
        """Handle a full disk: discard the entries that are not yet visible, pause, then accept changes again.

        The primary then asks where to resume its stream.
        """
        if self._database.disk_full_error is not None:
            return
        self._database.disk_full_error = error
        try:
            self.replica_log_state.reset_to_visible_position(
                await self._database.discard_unpublished_entries()
            )
        except Corrupt as corruption:
            self._crash_replica(corruption)
            return
        await asyncio.sleep(limits.DISK_FULL_RETRY_SECONDS)
        self._database.resume_after_disk_full()
        # Such a primary stops probing a silent replica.
        if self._primary_skips_idle_heartbeats and (connection := self.primary_link.connection):
            connection.close("the replica asks for the log again after its disk was full")

    def _crash_replica(self, error: BaseException) -> None:
        """Crash the replica, because its in-memory log has entries that the file lacks. Only a restart repairs that."""
        self._actor.environment.crash_and_restart_actor(error)

    def _discard_file_and_restart(self, reason: str) -> None:
        """Discard an unusable database file and crash the replica, whose next process starts with an empty file."""
        self._database.mark_file_unusable()
        self._actor.environment.crash_and_restart_actor(
            Unreachable(self._actor.name, reason, "The replica restarts and rebuilds its copy automatically.")
        )

    async def _write_heartbeats_and_watch_primary(self) -> None:
        """Write periodic heartbeats for clients that read the replica's file directly.

        Also report the primary to the registry if its messages stop arriving.
        """
        while True:
            self._database.write_heartbeat_for_local_readers()
            await asyncio.sleep(limits.MIN_LEADER_LEASE_SECONDS / 4)
            if self._primary_skips_idle_heartbeats or self._last_primary_message_at is None:
                continue
            if boottime() - self._last_primary_message_at > 2 * limits.MIN_LEADER_LEASE_SECONDS:
                self._last_primary_message_at = boottime()
                await self._actor.environment.actor_client.report_primary_missing(self._name)
