"""The system that the web UI shows, and what the user may do there."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from contextlib import suppress
from dataclasses import dataclass
from typing import TypeVar

from msgspec.structs import replace

from raylite.client import connecting, lifecycle
from raylite.client.admin.port import Admin
from raylite.client.catalogue import choose_admin
from raylite.client.sync import Database
from raylite.protocol.catalogue import DatabaseInfo
from raylite.protocol.errors import DatabaseNotFound, Error, Unauthorized
from raylite.protocol.names import checked_database_name
from raylite.protocol.operations import AdminOperation, GetAccess, GetStatus
from raylite.protocol.patterns import is_glob_pattern
from raylite.protocol.regions import Regions
from raylite.protocol.tokens import Grant, Rule, Scope
from raylite.router.background import background
from raylite.router.remote.address import DatabaseUrl, beside
from raylite.ui.monitor import SystemMonitor

ResultT = TypeVar("ResultT")


@dataclass(frozen=True)
class System:
    """A system that this process has joined, or reaches through a gateway.

    Attributes:
        grant: Decides which controls appear. The gateway still checks every request.
        list_gateways: Returns the URLs at which clients can connect. It blocks.
        url: The URL of the gateway, or "" in the cluster.
        monitor: The status of all actors, which a gateway does not offer.
    """

    admin: Admin
    grant: Grant
    list_gateways: Callable[[], Sequence[str]]
    url: str = ""
    monitor: SystemMonitor | None = None

    @classmethod
    def joined(cls, monitor: SystemMonitor, list_gateways: Callable[[], Sequence[str]]) -> System:
        """Return the system of this process, with full access."""
        return cls(choose_admin("")[0], Grant(Scope.ADMIN, ""), list_gateways, monitor=monitor)

    @classmethod
    def at_url(cls, url: str) -> System:
        """Ask a gateway what the environment's token permits. Raise if it permits nothing."""
        admin, name = choose_admin(url)
        gateway = DatabaseUrl.parse(url).gateway
        name = "" if is_glob_pattern(name) else name
        return cls(admin, background.run(admin.send(GetAccess(database=name))), lambda: [gateway], gateway)

    @property
    def only_database(self) -> str:
        """The name that the user's only database had at the start, or "" for a pattern or all databases."""
        return "" if is_glob_pattern(self.grant.database) else self.grant.database

    @property
    def caption(self) -> str:
        """The gateway, the token's scope and any pattern, or "" in the cluster."""
        pattern = f" for {self.grant.database}" if is_glob_pattern(self.grant.database) else ""
        return self.url and f"{self.url} · {self.grant.scope} token{pattern}"

    @property
    def regions(self) -> Regions:
        """The coordinates of the regions. A gateway does not tell those of custom regions."""
        return Regions() if self.url else lifecycle.settings().regions

    def region_names(self) -> list[str]:
        """Return the regions that are known to have a node."""
        if self.monitor is None or self.monitor.status is None:
            return []
        running = {one.region for one in self.monitor.status.actors if one.region}
        return sorted(lifecycle.settings().simulated_region_names or running)

    def has_scope(self, scope: Scope) -> bool:
        """Return whether the user has a scope for every database that the user can open."""
        return self.grant.scope.includes(scope)

    def permits(self, rule: Rule) -> bool:
        """Return whether the user may send an operation with this rule."""
        is_on_all = not self.grant.database or (rule.is_filtered and not self.only_database)
        if rule.on_all and not (is_on_all and self.has_scope(rule.on_all)):
            return False
        return not rule.on_database or any(map(self.has_scope, rule.on_database))

    def find_only_database(self) -> str:
        """Return the current name of the user's only database. This blocks."""
        with suppress(Unauthorized):  # a custom authorizer answers only for a given name
            return self.send(GetAccess()).database or self.only_database
        return self.only_database

    def connect(self, name: str, database_id: str = "") -> Database:
        """Open a database. With `database_id`, raise `DatabaseNotFound` if the name belongs to another one."""
        # A name from the browser must not pass as a URL, which would be sent the token.
        database = connecting.connect(beside(self.url, checked_database_name(name)))
        if database_id not in ("", id_of(database)):
            raise DatabaseNotFound(name, id_of(database))
        return database

    def find_by_id(self, database_id: str) -> DatabaseInfo | None:
        """Return the database with this id or former id, or None if the user can reach none. This blocks."""
        with suppress(Error):
            return self.send(GetStatus(database=database_id))
        return None

    def send(self, operation: AdminOperation[ResultT]) -> ResultT:
        """Perform an operation. This blocks."""
        return background.run(self.admin.send(operation))

    def send_to(self, database: Database, operation: AdminOperation[ResultT]) -> ResultT:
        """Perform an operation on the database that a page shows, and never on a later one of the same name."""
        return self.send(replace(operation, database=database.name, database_id=id_of(database)))


def id_of(database: Database) -> str:
    """Return the id to which a handle is bound."""
    return database._inner._executor.database_id
