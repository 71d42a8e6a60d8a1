"""A whole system in one process, without Ray: real services, sockets, journals and database files."""

from __future__ import annotations

import asyncio
import contextlib
import secrets
import time
from collections.abc import Callable, Sequence
from functools import partial
from pathlib import Path
from unittest.mock import patch

from msgspec.structs import replace

from raylite.actors.follower.follower import Follower
from raylite.actors.primary.primary import Primary
from raylite.actors.replica.replica import Replica
from raylite.actors.service.service import ActorService
from raylite.actors.storage.files import FileSystem
from raylite.protocol import limits
from raylite.protocol.catalogue import DatabaseEntry
from raylite.protocol.database_limits import NO_LIMITS
from raylite.protocol.errors import Error, NoQuorum, Unreachable
from raylite.protocol.query import (
    RESEND_AS_WRITE_RESPONSE,
    Answer,
    Failure,
    Mode,
    Query,
    Statement,
    Value,
    error_from_failure,
)
from raylite.protocol.quorum import Member, Members
from raylite.protocol.regions import Regions
from raylite.protocol.replication import messages as m
from raylite.protocol.replication.log_base import LogBase
from raylite.protocol.sql.hints import looks_like_read
from raylite.protocol.system import Node, PrimaryConfig, ReplicaConfig, Settings, primary_or_replica_directory
from raylite.runtime.ports.registry import (
    ChooseReplacementFollower,
    FindFormerMemberships,
    GetLimits,
    GetMembership,
    RecordMembership,
)
from raylite.runtime.ports.standby import StandbyLink
from raylite.runtime.stream.connection import Connection
from raylite.runtime.stream.handshake import Endpoint, Identity
from raylite.runtime.stream.server import connect

REGIONS = ("enam", "weur", "apac")
QUORUM_RETRY_SECONDS = 1.0


def short_quorum_wait():
    """Use this only around a request that must fail. On a busy machine, any other would fail too."""
    return patch.object(limits, "CONFIRM_SECONDS", 0.2)


class LocalSurroundings:
    """Finds services by name in a dictionary; a crash or an exit is noted."""

    def __init__(self) -> None:
        self.services: dict[str, ActorService] = {}
        self.crashes: list[BaseException] = []
        self.left: list[str] = []
        self.missing: list[str] = []
        self.gone: set[str] = set()
        self.members: dict[str, Members] = {}
        self.gauges: dict[tuple[str, str], float] = {}
        self.standby = StandbyLink(lambda actor, *_, seconds: self.endpoint(actor))  # there is none

    async def endpoint(self, actor: str) -> Endpoint:
        if actor not in self.services:
            raise Unreachable(actor, "there is no such service")
        return await self.services[actor].endpoint()

    async def locate_actor_process(self, actor: str, *, refresh: bool) -> str:
        with contextlib.suppress(Unreachable):
            return (await self.endpoint(actor)).host_actor or actor
        return actor

    def node(self) -> Node:
        return Node("", "")

    def node_address(self) -> str:
        return "127.0.0.1"

    async def ping_head(self) -> None:
        """There is no head."""

    async def report_primary_missing(self, database: str) -> None:
        self.missing.append(database)

    async def report_unresponsive_primaries(self, database_ids: Sequence[str]) -> Sequence[str]:
        self.missing += database_ids
        return [one for one in database_ids if one in self.gone]

    async def ensure_idle_ray_worker(self, mark: Path) -> None:
        """Without Ray there is none."""

    @property
    def actor_client(self) -> LocalSurroundings:
        return self

    @property
    def registry(self) -> LocalRegistrar:
        return LocalRegistrar(self)

    def start_logging_to_file(self, folder: Path, actor: str) -> None:
        """Tests ask loggers."""

    def set_gauge(self, name: str, value: float, **tags: str) -> None:
        self.gauges[name, tags["actor"]] = value

    def request_actor_exit(self) -> None:
        self.left.append("left")

    def exit_actor_now(self) -> None:
        self.left.append("exited")

    def crash_and_restart_actor(self, error: BaseException) -> None:
        self.crashes.append(error)


class LocalRegistrar:
    """Chooses any follower that is there, and notes members."""

    def __init__(self, surroundings: LocalSurroundings) -> None:
        self._surroundings = surroundings

    async def perform(self, operation, seconds=0.0):
        match operation:
            case ChooseReplacementFollower(_, beside, without):
                names = [name for name in self._surroundings.services if name.startswith("follower:")]
                return next((name for name in names if name not in (*beside, *without)), "")
            case RecordMembership(database_id, members):
                self._surroundings.members[database_id] = members
                return None
            case GetMembership(database_id):
                return self._surroundings.members.get(database_id)
        return {FindFormerMemberships: (), GetLimits: NO_LIMITS}[type(operation)]


class UnsupervisedPrimary(Primary):
    """A primary that no registry polls, and so none confirms."""

    def _needs_confirmation(self, epoch):
        return False


class LocalSystem:
    """Five followers, and the primary and replicas of one database named `shop`."""

    def __init__(self, directory: Path) -> None:
        self.directory = directory
        self.surroundings = LocalSurroundings()
        self.settings = Settings("system", str(directory), secrets.token_bytes(32), Regions())
        self.database_id = "0123456789abcdef"
        self.members = Members(())
        self._connections: dict[str, Connection] = {}

    async def start(self) -> None:
        for index in range(5):
            self.start_follower(index)
        self.members = await self._found(self.database_id, lambda members: None)

    async def _found(self, database_id: str, base: Callable[[Members], LogBase | None]) -> Members:
        joined = [await self.ask(f"follower:{index}", m.CreateLogRequest(database_id)) for index in range(5)]
        named = enumerate(joined)
        members = Members(
            tuple(
                Member(f"follower:{i}", one.incarnation)
                for i, one in named
                if isinstance(one, m.CreateLogReply)
            )
        )
        for one in members.current:
            await self.ask(
                one.follower, m.BootstrapLogRequest(database_id, one.incarnation, members, base(members))
            )
        return members

    async def start_another(
        self, entry: DatabaseEntry, base: Callable[[DatabaseEntry, Members], LogBase | None]
    ) -> Primary:
        """The primary of one more database, with a log of its own on the same followers."""
        members = await self._found(entry.database_id, partial(base, entry))
        directory = primary_or_replica_directory(entry.database_id, "primary")
        config = PrimaryConfig(entry.database_id, entry.name, members, "enam", directory)
        primary = UnsupervisedPrimary(config, self.settings, self.surroundings)
        self.surroundings.services[primary.name] = primary
        self.forget_connections()
        return primary

    def start_follower(self, index: int, files: FileSystem | None = None) -> Follower:
        directory = str(self.directory / f"follower-{index}")
        follower = Follower(
            f"follower:{index}", REGIONS[index % 3], directory, self.settings, self.surroundings, files
        )
        self.surroundings.services[follower.name] = follower
        return follower

    def start_primary(self, directory: str = "primary") -> Primary:
        config = PrimaryConfig(
            self.database_id, "shop", self.members, "enam", str(self.directory / directory)
        )
        primary = UnsupervisedPrimary(config, self.settings, self.surroundings)
        self.surroundings.services[primary.name] = primary
        return primary

    def start_replica(self, region: str) -> Replica:
        config = ReplicaConfig(self.database_id, "shop", region, str(self.directory / f"replica-{region}"))
        replica = Replica(config, self.settings, self.surroundings)
        self.surroundings.services[replica.name] = replica
        return replica

    async def query(
        self, actor: str, sql: str, *params: Value, bookmark: str = "", mode: Mode = Mode.RUN,
        seconds: float = 10.0, more: tuple[str, ...] = (), at: str = "", database_id: str = "",
        key: bytes = b"", repeated: bool = False,
    ) -> Answer:  # fmt: skip
        statements = (Statement(sql, params), *map(Statement, more))
        query = Query(
            database_id or self.database_id, mode, statements, bookmark, seconds, at=at, key=key, repeated=repeated
        )  # fmt: skip
        answer = await self.ask(actor, replace(query, expect_read=not key and looks_like_read(query)))
        if answer == RESEND_AS_WRITE_RESPONSE:
            answer = await self.ask(actor, query)
        if isinstance(answer, Failure):
            raise error_from_failure(answer)
        assert isinstance(answer, Answer)
        return answer

    async def ask_follower(self, index: int, message: m.FollowerRequest) -> object:
        """The first answer, or error, of a follower, once it can be reached."""
        async with asyncio.timeout(10):
            while True:
                try:
                    connection = await self._connection(f"follower:{index}")
                    break
                except (Unreachable, OSError):
                    await asyncio.sleep(0.02)
        return await connection.call(message, 10)

    async def ask_once(self, actor: str, sql: str) -> object:
        """The first answer, or error, to a query."""
        query = Query(self.database_id, Mode.RUN, (Statement(sql, ()),), "", 5.0)
        answer = await (await self._connection(actor)).call(query, 10)
        if isinstance(answer, Failure):
            raise error_from_failure(answer)
        return answer

    async def ask(self, actor: str, message: m.FollowerRequest | Query) -> object:
        """Asks until the actor is there and open, for ten seconds, or as long as the query has if that is longer.

        Like the router, it retries `NoQuorum` briefly: after a stall, the followers need a moment to respond again.
        """
        seconds = max(10.0, message.seconds) if isinstance(message, Query) else 10.0
        quorum_deadline = None
        async with asyncio.timeout(seconds):
            while True:
                try:
                    reply = await (await self._connection(actor)).request(message, seconds)
                    if isinstance(reply, Failure) and reply != RESEND_AS_WRITE_RESPONSE:
                        raise error_from_failure(reply)
                    return reply
                except Unreachable:
                    await asyncio.sleep(0.02)
                except NoQuorum:
                    quorum_deadline = quorum_deadline or time.monotonic() + QUORUM_RETRY_SECONDS
                    if time.monotonic() > quorum_deadline:
                        raise
                    await asyncio.sleep(0.02)
                except Error as error:
                    if type(error).__name__ != "NotPrimary":
                        raise
                    await asyncio.sleep(0.02)

    async def _connection(self, actor: str) -> Connection:
        held = self._connections.get(actor)
        if held is None or not held.is_open:
            identity = Identity("driver", "enam", self.settings.connection_auth_key)
            endpoint = await self.surroundings.endpoint(actor)
            held = self._connections[actor] = await connect(
                identity, endpoint, lambda connection, payload: None
            )
        return held

    def forget_connections(self) -> None:
        """Dial anew whoever has a name now."""
        for connection in self._connections.values():
            connection.close()
        self._connections.clear()

    async def end(self, name: str) -> None:
        """Stop one service; its name is free then."""
        await self.surroundings.services.pop(name).stop()
        if connection := self._connections.pop(name, None):  # this side may not have noticed yet
            connection.close()

    async def stop(self) -> None:
        for connection in self._connections.values():
            await connection.stop()
        for service in reversed(list(self.surroundings.services.values())):
            await service.stop()
        assert not self.surroundings.crashes, self.surroundings.crashes
