"""Builds the directory paths and configurations of followers and the registry, with or without Ray."""

from __future__ import annotations

import os

from raylite.protocol.quorum import Members
from raylite.protocol.system import (
    REGISTRY_DATABASE_NAME,
    PrimaryConfig,
    parse_follower_number,
    primary_or_replica_directory,
)


def relative_follower_directory(follower: str) -> str:
    """Return the directory of the named follower, relative to its node's data directory."""
    return os.path.join("followers", str(parse_follower_number(follower)))


def registry_primary_config(registry_id: str, members: Members, region: str) -> PrimaryConfig:
    """Return the `PrimaryConfig` of the registry actor's own database, which lists all other databases."""
    return PrimaryConfig(
        registry_id,
        REGISTRY_DATABASE_NAME,
        members,
        region,
        primary_or_replica_directory(registry_id, "primary"),
    )
