"""One lease for all primaries of a host. docs/internals/protocol.md has the safety argument.

A follower attaches a log to the host's lease when it acknowledges that log's primary. Every later message of the host
renews the lease, and with it all attached logs. A lease has a generation. Revoking it ends the generation, so the
host's next message starts a lease to which no log is attached.
"""

from __future__ import annotations

import math
from dataclasses import dataclass

from raylite.protocol.replication.messages import MIN_LEASE_SECONDS


@dataclass(slots=True)
class GrantedHostLease:
    """A follower's side of a host's lease. Once revoked, it is never renewed, but still runs until `expires_at`."""

    generation: int
    expires_at: float = -math.inf
    is_revoked: bool = False


class HostLeaseGrantor:
    """The leases that one follower process has granted to host processes.

    `first_generation` must be random, so that a restarted follower continues no lease whose logs it has forgotten.
    """

    def __init__(self, first_generation: int, lease_seconds: float = MIN_LEASE_SECONDS) -> None:
        self._generation = first_generation
        self._seconds = max(lease_seconds, MIN_LEASE_SECONDS)
        self._leases: dict[str, GrantedHostLease] = {}

    def renew(self, host_id: str, now: float) -> GrantedHostLease:
        """Renew and return the host's lease, or a new one if that was revoked."""
        lease = self._leases.get(host_id)
        if lease is None or lease.is_revoked:
            # Forgetting a lease revokes it, and bounds the table to the hosts that are alive.
            self._leases = {host: one for host, one in self._leases.items() if one.expires_at > now}
            self._generation += 1
            lease = self._leases[host_id] = GrantedHostLease(self._generation)
        lease.expires_at = now + self._seconds
        return lease


@dataclass(slots=True)
class HeldHostLease:
    """A host's side of its lease from one follower. `renewed_at` is when it sent the latest message that renewed it."""

    generation: int = -1
    renewed_at: float = -math.inf

    def after_reply(self, generation: int, sent_at: float) -> HeldHostLease:
        """Renew and return the lease of a reply's generation. The primaries attached to another one gain nothing."""
        if generation != self.generation:
            return type(self)(generation, sent_at)
        self.renewed_at = max(self.renewed_at, sent_at)
        return self
