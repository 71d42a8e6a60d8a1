"""What the registry and the processes that run databases tell each other (docs/internals/hosts.md).

Every primary and replica is a *guest* of one process. A *host* has many guests, and a *dedicated* process has one.
"""

from __future__ import annotations

import enum
from typing import NamedTuple

import msgspec

from raylite.protocol.errors import ParameterError
from raylite.protocol.health import Trouble
from raylite.protocol.system import PrimaryConfig, ReplicaConfig, primary_actor_name, replica_actor_name

HOST_ACTOR_NAME_PREFIX = "host:"
PROCESS_NAME_PREFIXES = ("primary:", "replica:", HOST_ACTOR_NAME_PREFIX)
"""How the names of the processes that run databases begin."""
ASSIGNMENT_VERSION_COUNTER_BITS = 32
"""The number of low bits of `HostActorAssignments.version` that count messages.

The higher bits hold the registry's epoch.
"""

GUESTS_PER_MESSAGE = 500
"""The most guests in a page of a host's list, or in a batch of moves. Handling one must not stall an event loop."""

PrimaryOrReplicaConfig = PrimaryConfig | ReplicaConfig


class PlacementMode(enum.StrEnum):
    """Whether a database has Ray actors of its own (DEDICATED), or shares them with other databases (SHARED).

    AUTO lets raylite choose, and move the database as its load changes. A DEDICATED database runs in a host for a
    short time after a failover or a drain. An ISOLATED database never does, so it waits for a new process.
    """

    AUTO = "auto"
    DEDICATED = "dedicated"
    ISOLATED = "isolated"
    SHARED = "shared"

    @property
    def is_dedicated(self) -> bool:
        """Whether this mode gives a database actors of its own, whatever its load."""
        return self in (PlacementMode.DEDICATED, PlacementMode.ISOLATED)

    @classmethod
    def parse(cls, text: object) -> PlacementMode:
        """Return the mode with this name, or raise `ParameterError`."""
        for mode in cls:
            if mode == text:
                return mode
        raise ParameterError(f"{text!r} is not a placement", "Use auto, dedicated, isolated or shared.")


class HostActorAssignments(msgspec.Struct, frozen=True):
    """The registry's instruction to start or stop primaries and replicas in a host actor, which runs many.

    The registry assigns `version` after committing a change, and before it reads the catalogue for a
    complete list. The host actor can therefore ignore an instruction about a primary or replica that is
    older than the last one it got.

    Attributes:
        version: Increases with every message, also across restarts of the registry.
        actors_to_open: The primaries and replicas to run. One that is already running is left alone.
        actors_to_close: The names of the primaries and replicas to stop.
        is_awaited: Whether a caller waits for these primaries. Otherwise each opens at its first request.
    """

    version: int
    actors_to_open: tuple[PrimaryOrReplicaConfig, ...] = ()
    actors_to_close: tuple[str, ...] = ()
    is_awaited: bool = True


class GuestListPage(msgspec.Struct, frozen=True):
    """A part of the complete list of a host's guests. After the last part, the host stops all others.

    Attributes:
        version: See `HostActorAssignments`. All pages of a list have the same.
        guests: Up to `GUESTS_PER_MESSAGE` primaries and replicas.
        full_list_request_id: The `ProcessReport.full_list_request_id` that the list responds to, or 0.
        number: The page's number, from 0.
        is_last: Whether the list ends with this page.
    """

    version: int
    guests: tuple[PrimaryOrReplicaConfig, ...]
    full_list_request_id: int = 0
    number: int = 0
    is_last: bool = True


class ProcessReport(msgspec.Struct, frozen=True):
    """The report of a host, or of a dedicated primary or replica, to the registry's `Supervisor`.

    A dedicated actor reports on itself as a host reports on its guests. Actors are identified by name.

    Attributes:
        node: The id of the node on which the process runs.
        started_at: When the process started, by its node's clock. A change shows a restart.
        max_hosted_actors: The number of guests for which the host actor has resources.
        full_list_request_id: Not 0 if the host actor needs a complete list of its guests, because it is new
            or a guest has failed.
        actors_stuck_stopping: Guests with a thread that cannot be stopped. Only the end of the host process frees
            their resources.
        longest_idle_actors_and_seconds: The guests that have been idle longest, with their idle time in seconds,
            longest first.
        busiest_actor_query_rates: The busiest guests, with their queries per second, busiest first.
        troubles: The primaries that cannot serve, with the reasons.
        has_stopped: Whether a dedicated actor has stopped serving, although its process runs.
        guests_in_use: Up to `GUESTS_PER_MESSAGE` guests that have had work in the last seconds.
        primaries_to_confirm: The primaries that wait for the registry to confirm their assignments, by the number of
            the question.
    """

    node: str
    started_at: float
    max_hosted_actors: int = 0
    full_list_request_id: int = 0
    actors_stuck_stopping: tuple[str, ...] = ()
    longest_idle_actors_and_seconds: tuple[tuple[str, float], ...] = ()
    busiest_actor_query_rates: tuple[tuple[str, float], ...] = ()
    troubles: dict[str, Trouble] = {}
    has_stopped: bool = False
    guests_in_use: tuple[str, ...] = ()
    primaries_to_confirm: dict[int, str] = {}


class HostedActorBookmarkChanges(msgspec.Struct, frozen=True):
    """The bookmarks of a process's guests that have changed since the caller's last poll.

    The bookmark of a closed primary or replica is "". The caller passes `version` and `sender_process_id` to
    its next poll. A version is meaningful only to the process that `sender_process_id` identifies.
    """

    sender_process_id: str
    version: int
    changed_bookmarks_by_actor: dict[str, str]


class ActorNotHostedReply(msgspec.Struct, frozen=True):
    """A process's response to a call that is addressed to a primary or replica which it does not run."""


def registry_epoch_from_version(version: int) -> int:
    """Return the registry's epoch, which is stored in the high bits of a `HostActorAssignments.version`."""
    return version >> ASSIGNMENT_VERSION_COUNTER_BITS


def host_actor_name(region: str, number: int) -> str:
    """Return the name of a region's host actor `number`: a Ray actor that runs many primaries and replicas."""
    return f"{HOST_ACTOR_NAME_PREFIX}{region}:{number}"


class HostGroup(NamedTuple):
    """The hosts that can run the same guests. A host never restarts outside `allowed_regions`, unless that is ()."""

    region: str
    allowed_regions: tuple[str, ...] = ()

    @classmethod
    def of_host(cls, name: str) -> HostGroup:
        """Return the group that a host's name encodes."""
        _, region, _, *allowed = name.split(":")
        return cls(region, tuple(allowed))

    def host_name(self, number: int) -> str:
        """Return the name of one of the group's hosts, such as `host:weur:0` or `host:weur:0:eeur:weur`."""
        return ":".join((host_actor_name(self.region, number), *self.allowed_regions))


def primary_or_replica_name(config: PrimaryOrReplicaConfig) -> str:
    """Return the name of the primary or replica that has this configuration."""
    if isinstance(config, PrimaryConfig):
        return primary_actor_name(config.database)
    return replica_actor_name(config.database, config.region)


def is_host(process: str) -> bool:
    """Return whether the named process is a host, which databases share."""
    return process.startswith(HOST_ACTOR_NAME_PREFIX)


def is_primary_or_replica(actor: str) -> bool:
    """Return whether the actor is a primary or replica, the two roles that can run inside a host actor."""
    return actor.startswith(("primary:", "replica:"))
