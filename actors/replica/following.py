"""Receives the primary's log at a replica: the core decides the changes, and this module applies and publishes them."""

from __future__ import annotations

import asyncio
from collections.abc import Sequence

from raylite.actors.core import messages as m
from raylite.actors.core import replica as core
from raylite.actors.platform.machine import boottime
from raylite.actors.replica.copy import Change, ReplicaCopy, Shown
from raylite.actors.service.links import Link
from raylite.actors.service.service import Service
from raylite.actors.stream.codec import Payload
from raylite.actors.stream.connection import Answering, Connection
from raylite.policies import limits
from raylite.policies.backoff import Backoff
from raylite.policies.errors import Corrupt, Error, StorageFull, Unreachable
from raylite.policies.system import primary_name

GUEST_REDIAL = Backoff(0.1, 5.0)
"""The backoff of a hosted replica's dials.

Each may query the registry, and hundreds of guests lose primaries at once.
"""


class Following:
    """A replica's subscription to its primary's log. It dials from its creation, and redials until it is closed."""

    def __init__(
        self, service: Service, database: str, log: core.ReplicaLog, copy: ReplicaCopy, shown: Shown
    ) -> None:
        self.log = log
        self._service, self._database, self._copy, self._shown = service, database, copy, shown
        self._heard_at: float | None = None
        self._on_demand = False
        self._link = Link(
            service,
            primary_name(database),
            on_up=self._follow,
            on_down=lambda: None,
            handler=self._stream,
            backoff=GUEST_REDIAL if service.is_guest else None,
        )
        if not service.is_guest:  # clients never read a guest's file, and the registry supervises hosts
            service.hold(self._keep_watch())

    def close(self) -> None:
        """End the stream and stop dialling."""
        self._link.close()

    @property
    def connection(self) -> Connection | None:
        """The connection to the primary, or None while there is none."""
        return self._link.connection

    def _follow(self, connection: Connection) -> None:
        """Ask the primary to stream its log. A primary that is still starting refuses, and is dialled again."""
        log, service = self.log, self._service
        message = m.Follow(log.database, service.name, service.region, log.published, log.epoch)
        connection.post(message, lambda reply: self._followed(connection, reply))

    def _followed(self, connection: Connection, reply: Payload | Error | None) -> None:
        if isinstance(reply, Error):
            connection.close("the actor is not the primary, or is still starting")

    def _stream(self, connection: Connection, payload: Payload) -> Answering:
        """Handle one message from the primary. Messages are applied in order, and acknowledged once applied.

        While the disk is full, appends are not acknowledged, so the primary resends them. `Diverged` is still
        handled, because the primary sends it only once.
        """
        if self._service.is_fenced:
            raise Unreachable(self._service.name, "the replica has stopped")
        self._heard_at = boottime()
        match payload:
            case m.Append():
                self._on_demand = payload.on_demand
                if payload.newest is not None:
                    self._copy.must_show(payload.newest)
                if self._copy.full is not None:
                    return None
                effects = self.log.receive(payload)
            case m.Diverged():
                effects = self.log.diverged(payload)
            case _:
                raise Unreachable(
                    self._service.name, f"unexpected {type(payload).__name__} message from the primary"
                )
        return self._carry_out(effects)

    def _carry_out(self, effects: Sequence[core.Effect]) -> Answering:
        """Apply the core's effects in order. Return the reply, or a future of it if the changes were queued."""
        changes, answer = list[Change](), None
        for effect in effects:
            if isinstance(effect, core.ReplyToLeader):
                answer = effect.message
            elif isinstance(effect, core.Rebuild):
                self._rebuild(effect.reason)
                return None
            else:
                changes.append(effect)
        if not changes:
            return answer
        try:
            applied = self._copy.apply(changes)
        except Exception as error:  # noqa: BLE001 - it is judged as if the thread had met it
            return self._applied(changes, answer, error)
        return (
            self._applied(changes, answer, None) if applied is None else self._later(changes, answer, applied)
        )

    def _later(
        self, changes: Sequence[Change], answer: Payload | None, applied: asyncio.Future[None]
    ) -> asyncio.Future[Payload | None]:
        answered: asyncio.Future[Payload | None] = asyncio.get_running_loop().create_future()

        def end(applied: asyncio.Future[None]) -> None:
            stopped = Unreachable(self._service.name, "the thread that applies log entries was stopped")
            error = stopped if applied.cancelled() else applied.exception()
            told = self._applied(changes, answer, error)
            if not answered.done():
                answered.set_result(told)

        applied.add_done_callback(end)
        return answered

    def _applied(
        self, changes: Sequence[Change], answer: Payload | None, error: BaseException | None
    ) -> Payload | None:
        """Handle the result of applying changes: advance the visible position, and return the reply unless
        they failed.
        """
        if self._service.is_fenced:
            return None
        if isinstance(error, StorageFull):
            self._service.hold(self._wait_for_space(error))
            return None
        if error is not None:
            if not self._copy.closing:
                self._lose(error)
            return None
        for change in changes:
            if isinstance(change, core.Publish):
                self._shown.show(change)
        if self._copy.is_held_back:
            self._rebuild("a long-running read blocked checkpoints until the WAL reached its size limit")
        elif self._copy.is_checkpoint_due:
            self._service.hold(self._copy.checkpoint())
        return answer

    async def _wait_for_space(self, error: StorageFull) -> None:
        """Discard the entries that are not visible, and pause. The primary then asks where to resume its stream."""
        if self._copy.full is not None:
            return
        self._copy.full = error
        try:
            self.log.roll_back(await self._copy.take_back())
        except Corrupt as damage:
            self._lose(damage)
            return
        await asyncio.sleep(limits.FULL_RETRY_SECONDS)
        self._copy.resume()
        if self._on_demand and self.connection is not None:  # such a primary stops probing a silent replica
            self.connection.close("the replica asks for the log again after its disk was full")

    def _lose(self, error: BaseException) -> None:
        """Crash the replica, because its log counts entries that the file lacks. Only a restart reconciles them."""
        self._service.around.crash(error)

    def _rebuild(self, reason: str) -> None:
        """Discard an unusable database file and crash the replica, whose next process starts with an empty file."""
        self._copy.forget()
        self._service.around.crash(
            Unreachable(
                self._service.name, reason, "The replica restarts and rebuilds its copy automatically."
            )
        )

    async def _keep_watch(self) -> None:
        """Send heartbeats to in-process readers, and report a silent primary to the registry."""
        while True:
            self._copy.lives()
            await asyncio.sleep(limits.LEASE_SECONDS / 4)
            if self._on_demand or self._heard_at is None:
                continue
            if boottime() - self._heard_at > 2 * limits.LEASE_SECONDS:
                self._heard_at = boottime()
                await self._service.around.peers.report_missing(self._database)
