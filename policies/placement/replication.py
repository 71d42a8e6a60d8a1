"""The read replication setting, which decides in which regions a database has a replica."""

from __future__ import annotations

import enum
from collections.abc import Iterable

import msgspec

from raylite.protocol.errors import InvalidName
from raylite.protocol.names import checked_region_name


class ReplicationMode(enum.StrEnum):
    """Where replicas run: in every region with nodes (AUTO), in the listed regions (STATIC), or nowhere (DISABLED)."""

    AUTO = "auto"
    STATIC = "static"
    DISABLED = "disabled"


class ReplicationSetting(msgspec.Struct, frozen=True):
    """The read replication setting of one database. For STATIC, `regions` is ordered and has no duplicates.

    Its text form is "auto", "disabled", or a comma-separated list of regions.
    """

    mode: ReplicationMode = ReplicationMode.AUTO
    regions: tuple[str, ...] = ()

    @classmethod
    def for_regions(cls, regions: Iterable[str]) -> ReplicationSetting:
        """Return the setting that runs replicas in exactly these regions.

        Raises `InvalidName` for an invalid name or an empty list.
        """
        names = tuple(dict.fromkeys(map(checked_region_name, regions)))
        if not names:
            raise InvalidName(
                "", "the list of replica regions must not be empty; use 'disabled' for no replicas"
            )
        return cls(ReplicationMode.STATIC, names)

    @classmethod
    def parse(cls, text: str) -> ReplicationSetting:
        """Parse the text form of the setting. Raises `InvalidName` if it is invalid."""
        if text in (ReplicationMode.AUTO, ReplicationMode.DISABLED):
            return cls(ReplicationMode(text))
        return cls.for_regions(part.strip() for part in text.split(","))

    def __str__(self) -> str:
        return ",".join(self.regions) if self.mode is ReplicationMode.STATIC else self.mode.value

    def wanted_replica_regions(self, with_nodes: Iterable[str]) -> tuple[str, ...]:
        """Return the sorted regions that should have a replica now, given the regions that have nodes."""
        present = set(with_nodes)
        match self.mode:
            case ReplicationMode.AUTO:
                return tuple(sorted(present))
            case ReplicationMode.STATIC:
                return tuple(sorted(present.intersection(self.regions)))
            case ReplicationMode.DISABLED:
                return ()

    def regions_without_nodes(self, with_nodes: Iterable[str]) -> tuple[str, ...]:
        """Return, sorted, the configured replica regions that get no replica because they have no Ray node."""
        return tuple(sorted(set(self.regions).difference(with_nodes)))
