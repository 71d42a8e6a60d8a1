"""Decides in which regions a database is stored, and what its followers survive (docs/operations/regions.md)."""

from __future__ import annotations

from collections import Counter
from collections.abc import Collection, Iterable, Sequence
from typing import Final

import msgspec

from raylite.policies.placement.followers import MAX_FOLLOWERS_LOST, MIN_DOMAINS_TO_SURVIVE_ONE
from raylite.policies.placement.replication import ReplicationMode
from raylite.protocol.catalogue import DatabaseEntry, DatabaseInfo, describe_database
from raylite.protocol.config import check_setting
from raylite.protocol.errors import NotAllowed, ParameterError
from raylite.protocol.jurisdictions import find_jurisdiction
from raylite.protocol.limits import FOLLOWER_NODES, FOLLOWERS
from raylite.protocol.names import checked_region_name
from raylite.protocol.regions import Regions
from raylite.protocol.status import LocationStatus, Survival
from raylite.protocol.system import REGION_OF_UNLABELLED_NODES, FollowerLocation, Settings

REGIONAL: Final = "region"


class LocationRequest(msgspec.Struct, frozen=True):
    """The options of a new database that say where it is stored. An empty field means the default."""

    durability: str = ""
    allowed_regions: tuple[str, ...] = ()
    jurisdiction: str = ""

    @classmethod
    def parse(
        cls, durability: str | None, allowed_regions: Iterable[str] | None, jurisdiction: str | None
    ) -> LocationRequest:
        """Validate a user's options. An empty restriction is an error, because it would restrict nothing."""
        if durability is not None:
            check_setting("durability", durability)
        if jurisdiction is not None and not (jurisdiction and isinstance(jurisdiction, str)):
            raise ParameterError("jurisdiction must be a name", "Omit it for an unrestricted database.")
        if allowed_regions is None:
            return cls(durability or "", (), jurisdiction or "")
        if jurisdiction:
            raise ParameterError(
                "jurisdiction and allowed_regions cannot be combined", "Give only one of them."
            )
        given = allowed_regions.split(",") if isinstance(allowed_regions, str) else allowed_regions
        names = [*given] if isinstance(given, Iterable) else []
        if not 0 < len(names) <= FOLLOWER_NODES or not all(isinstance(one, str) for one in names):
            raise ParameterError(f"allowed_regions must list 1 to {FOLLOWER_NODES} region names")
        return cls(durability or "", tuple(sorted({checked_region_name(one.strip()) for one in names})))

    def resolve(self, settings: Settings) -> tuple[tuple[str, ...], str]:
        """Return the allowed regions, and the id suffix that selects cold storage within them."""
        if self.jurisdiction:
            named = find_jurisdiction(settings.config.jurisdictions, self.jurisdiction)
            return named.regions, named.id_suffix
        if not self.allowed_regions:
            return (), ""
        # A jurisdiction is needed even while cold storage is off, because a later start can turn it on.
        inside = [one for one in settings.cold_stores[1:] if {*one.regions} <= {*self.allowed_regions}]
        if not inside:
            regions = ",".join(self.allowed_regions)
            raise NotAllowed(
                f"restricting a database to {regions} without cold storage in those regions",
                f"Restart raylite with `raylite up --jurisdiction NAME={regions}@LOCATION` on a cluster node.",
            )
        return self.allowed_regions, max(inside, key=lambda one: len(one.regions)).id_suffix

    def check_is_met(self, name: str, allowed_regions: Collection[str], jurisdiction: str) -> None:
        """Raise `NotAllowed` if an existing database is less restricted than this request asks for."""
        is_inside = bool(allowed_regions) and {*allowed_regions} <= {*self.allowed_regions}
        if (self.allowed_regions and not is_inside) or self.jurisdiction not in ("", jurisdiction):
            raise NotAllowed(
                f"restricting the existing database {name!r} to {self.jurisdiction or ', '.join(self.allowed_regions)}",
                "Residency is fixed at creation. Export the database, and import it into a new one.",
            )


ANYWHERE: Final = LocationRequest()


def jurisdiction_name(entry: DatabaseEntry, settings: Settings) -> str:
    """Return the name of the jurisdiction in which all of a database is stored, or ""."""
    for one in settings.cold_stores[1:]:
        if entry.database_id.endswith(one.id_suffix) and {*entry.allowed_regions} <= {*one.regions}:
            return one.name
    return ""


def only_allowed(regions: Iterable[str], allowed: Collection[str]) -> tuple[str, ...]:
    """Return those of `regions` that are allowed. If `allowed` is empty, all are."""
    return tuple(one for one in regions if not allowed or one in allowed)


def check_regions_allowed(
    name: str, regions: Iterable[str], allowed: Sequence[str], advice: str = ""
) -> None:
    """Raise `NotAllowed` if the database `name` may not be stored in one of `regions`."""
    for region in regions:
        if allowed and region not in allowed:
            raise NotAllowed(
                f"storing data of database {name!r} in the region {region!r}",
                f"The database is restricted to {', '.join(allowed)}. {advice}".strip(),
            )


def follower_regions(entry: DatabaseEntry, with_nodes: Iterable[str], regions: Regions) -> tuple[str, ...]:
    """Return the regions from which a database takes new followers, or () for any.

    Regional durability is a preference: if the region has no node, the nearest allowed one stands in.
    """
    if entry.durability != REGIONAL:
        return entry.allowed_regions
    home = entry.moving_to or entry.region
    usable = only_allowed(with_nodes, entry.allowed_regions)
    return (regions.nearest(home, usable) or min(usable, default=home),)


def sites_in(sites: Iterable[FollowerLocation], regions: Collection[str]) -> list[FollowerLocation]:
    """Return the followers in `regions`, or all followers if it is empty."""
    return [site for site in sites if not regions or site.region in regions]


def too_few_nodes_warning(entry: DatabaseEntry, survives: Survival) -> str:
    """Return a warning if a database's regions have too few nodes for it to survive the loss of one, or ""."""
    regions = (entry.region,) if entry.durability == REGIONAL else entry.allowed_regions
    if survives.nodes or not regions:
        return ""
    return (
        f"Database {entry.name!r} cannot survive the loss of a node, because its followers in {', '.join(regions)} "
        "run on fewer than three nodes. Add nodes there, then run `raylite rebalance` on a cluster node."
    )


def quorum_in_one_region_warning(
    entry: DatabaseEntry, members: Sequence[FollowerLocation], available: Sequence[FollowerLocation]
) -> str:
    """Return a warning if one of several regions holds the quorum of a multi-region database, or "".

    `members` has the locations of the database's followers, and `available` those of all that could replace them.
    """
    sites = sites_in(available, entry.allowed_regions)
    regions = {site.region for site in sites}
    if entry.durability == REGIONAL or not members or len(regions - {REGION_OF_UNLABELLED_NODES}) <= 1:
        return ""
    ((crowded, held),) = Counter(site.region for site in members).most_common(1)
    if held <= MAX_FOLLOWERS_LOST:
        return ""
    nodes = Counter({site.node: site.region for site in sites}.values())
    missing = FOLLOWERS - sum(min(count, MAX_FOLLOWERS_LOST) for count in nodes.values())
    rebalance = "then run `raylite rebalance` on a cluster node."
    if 0 < len(entry.allowed_regions) < MIN_DOMAINS_TO_SURVIVE_ONE:
        advice = f"That needs three regions, but it is restricted to {', '.join(entry.allowed_regions)}."
    elif len(regions) < MIN_DOMAINS_TO_SURVIVE_ONE:
        advice = (
            f"Add a third region, so that three regions have at least two, two and one nodes, {rebalance}"
        )
    elif missing > 0:
        small = sorted(region for region in regions if nodes[region] < MAX_FOLLOWERS_LOST)
        advice = f"Add a node in {' or '.join(small)}, {rebalance}"
    else:
        advice = "Wait for the automatic repair, or run `raylite rebalance` on a cluster node."
    return (
        f"Database {entry.name!r} cannot survive the loss of the region {crowded}, which has {held} of its "
        f"{FOLLOWERS} followers. {advice}"
    )


def may_have_warning(created: DatabaseInfo) -> bool:
    """Return whether a new database can have a warning about its followers. If not, its creator need not ask.

    With automatic replication, `replicas` lists the regions that have nodes.
    """
    has_one_region = created.replication == ReplicationMode.AUTO and len(created.replicas) <= 1
    return bool(created.allowed_regions) or created.durability == REGIONAL or not has_one_region


def describe_entry(entry: DatabaseEntry, settings: Settings) -> DatabaseInfo:
    """Return what the catalogue alone says about a database."""
    return describe_database(entry, LocationStatus(jurisdiction=jurisdiction_name(entry, settings)))
