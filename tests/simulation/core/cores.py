"""What is under test: the cores of production, and those made-up parts around them that keep promises too."""

from __future__ import annotations

from collections.abc import Sequence
from functools import lru_cache

import msgspec
from tests.simulation.core.copies import ReplicaFile
from tests.simulation.core.entries import Describe
from tests.simulation.core.followers import FollowerProcess
from tests.simulation.core.host import Host
from tests.simulation.core.primaries import Primary
from tests.simulation.core.sessions import Session

from raylite.actors.core.follower import FollowerLog
from raylite.actors.core.host_lease import HeldHostLease, HostLeaseGrantor
from raylite.actors.core.idempotency import IdempotencyKeys
from raylite.actors.core.primary import PrimaryStateMachine
from raylite.actors.core.replica import ReplicaLog
from raylite.protocol.bookmark import Bookmark
from raylite.protocol.replication.chunk import Chunk
from raylite.protocol.replication.chunk import parse_chunk_metadata as describe_one


def describe(previous: Bookmark, encoded: Sequence[bytes]) -> list[Chunk]:
    """Return the metadata of the encoded chunks that follow `previous`."""
    found: list[Chunk] = []
    for one in encoded:
        found.append(_describe(previous, one))
        previous = found[-1].position
    return found


_describe = lru_cache(2000)(describe_one)
"""Every follower and replica of a run describes the same chunks, and `parse_chunk_metadata` has no state."""


class Cores(msgspec.Struct, frozen=True):
    """The parts that a defect may be put into, by a subclass of one of them."""

    follower: type[FollowerLog] = FollowerLog
    primary: type[PrimaryStateMachine] = PrimaryStateMachine
    replica: type[ReplicaLog] = ReplicaLog
    describe: Describe = describe
    follower_process: type[FollowerProcess] = FollowerProcess
    primary_process: type[Primary] = Primary
    replica_file: type[ReplicaFile] = ReplicaFile
    session: type[Session] = Session
    keys: type[IdempotencyKeys] = IdempotencyKeys
    host: type[Host] = Host
    host_leases: type[HostLeaseGrantor] = HostLeaseGrantor
    held_host_lease: type[HeldHostLease] = HeldHostLease
    hosted: bool = False
    """Whether the primaries run in hosts, whatever the seed."""


PRODUCTION = Cores()
