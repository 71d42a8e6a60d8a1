"""Each condition of the host's lease is switched off, and a replaced primary must then return a stale read."""

from functools import partial

import pytest
from msgspec.structs import replace
from tests.simulation.core.checkers import Checker
from tests.simulation.core.cores import Cores
from tests.simulation.core.host import Host
from tests.simulation.core.mutant_logs import promising
from tests.simulation.core.run import run
from tests.simulation.core.steering import at, client, crash, nth_time, steered
from tests.simulation.core.system import Moment

from raylite.actors.core.follower import EpochPromiseAndLease
from raylite.actors.core.host_lease import HeldHostLease, HostLeaseGrantor
from raylite.actors.core.primary import PrimaryStateMachine
from raylite.protocol.replication import messages as m

pytestmark = pytest.mark.slow


class RenewsRevokedLease(HostLeaseGrantor):
    def renew(self, host_id, now):
        if host_id in self._leases:
            self._leases[host_id].is_revoked = False
        return super().renew(host_id, now)


class RepeatsGenerations(HostLeaseGrantor):
    def __init__(self, first_generation):
        super().__init__(0)


class DoesNotWait(EpochPromiseAndLease):
    def revoke_host_lease(self):
        own = self._lease
        super().revoke_host_lease()
        self._lease = own


class SparesExpiredLease(EpochPromiseAndLease):
    def defer_request_if_lease_held(self, request, now):
        if self.host_lease and self.host_lease.expires_at <= now:
            self.host_lease = None
        return super().defer_request_if_lease_held(request, now)


class ReleasesForAnyEpoch(EpochPromiseAndLease):
    def release_lease(self, epoch, now):
        self.host_lease = None
        super().release_lease(epoch, now)


class KeepsExpiredLeases(HostLeaseGrantor):
    """Correct: the real grantor also keeps them, unless another host appears."""

    def renew(self, host_id, now):
        before = dict(self._leases)
        lease = super().renew(host_id, now)
        self._leases = before | self._leases
        return lease


class IgnoresGeneration(HeldHostLease):
    def after_reply(self, generation, sent_at):
        return super().after_reply(self.generation, sent_at)


class CountsFromTheReply(Host):
    def on_reply(self, name, sent_at, answer, group):
        super().on_reply(name, self._primary.now(), answer, group)


class AttachesWithoutGrant(PrimaryStateMachine):
    def on_reply(self, peer_id, reply, now, host_lease=None):
        if host_lease and isinstance(reply, m.AppendReply):
            self.leader.peers[peer_id].host_lease = host_lease
        return super().on_reply(peer_id, reply, now, host_lease)


def rival(before=lambda system, old: None, *, start_after=0.0, read_after=0.2):
    """Return a plan in which a second primary replaces an idle one, and writes. Then clients read from the first."""

    def script(system):
        def set_writes(share):
            for session in system.sessions:
                session.writes = share

        def opened(old, new):
            client(system, new, writes=1.0)
            at(system, 0.2, old.resume)
            at(system, read_after, partial(delattr, old, "query"))
            at(system, read_after, partial(client, system, old, writes=0.0))

        def begin():
            old = system.newest
            for session in system.sessions:
                session.pause()
            old.query = lambda request: None  # a query would make it ask its followers
            old.outgoing.notices_connections = False  # an idle primary does not dial
            before(system, old)
            at(system, start_after, system.start_primary)
            system.watch(Moment.OPENED, nth_time(1, partial(opened, old)))

        system.cold.used = False
        system.report_primary_missing = lambda: None
        at(system, 1.5, partial(set_writes, 0.0))
        at(system, 4.5, begin)
        at(system, 12.0, partial(set_writes, 0.9))
        at(system, 12.0, lambda: [one.resume() for one in system.sessions])
        at(system, 12.0, lambda: [system.gone(one) for one in system.all_primaries[:-1]])

    return steered(script, 12.0)


def restart_followers(system, old):
    crash(system, *range(5), seconds=0.05)


def pause(system, old):
    old.pause()


def pause_with_replies_in_flight(system, old):
    old.outgoing.host.send_heartbeats()
    old.pause()


def append_while_the_rival_waits(system, old):
    at(system, 0.4, lambda: old.carry_out(old.core.send_due_heartbeats_and_probes(old.now())))


def release_an_earlier_epoch(system, old):
    for one in old.core.members.current:
        release = m.ReleaseLeaseRequest(system.database, one.incarnation, old.core.epoch - 1)
        system.follower(one.follower).receive(release, lambda _: None)


MUTANTS = {
    "a takeover does not end the generation": (Cores(host_leases=RenewsRevokedLease), rival()),
    "a takeover does not wait out the last heartbeat": (Cores(follower=promising(DoesNotWait)), rival()),
    "a takeover does not revoke an expired lease": (
        Cores(follower=promising(SparesExpiredLease), host_leases=KeepsExpiredLeases),
        rival(pause, start_after=2.5, read_after=2.0),
    ),
    "a restart keeps the generation": (
        Cores(host_leases=RepeatsGenerations),
        rival(restart_followers, start_after=3.0),
    ),
    "an earlier primary's release counts": (
        Cores(follower=promising(ReleasesForAnyEpoch)),
        rival(release_an_earlier_epoch),
    ),
    "the host ignores the generation": (Cores(held_host_lease=IgnoresGeneration), rival()),
    "the lease counts from the reply": (Cores(host=CountsFromTheReply), rival(pause_with_replies_in_flight)),
    "a refused renewal attaches the primary": (
        Cores(primary=AttachesWithoutGrant),
        rival(append_while_the_rival_waits),
    ),
}


@pytest.mark.parametrize("name", MUTANTS)
def test_stale_read_if(name, monkeypatch):
    monkeypatch.setattr("tests.simulation.core.checkers.MOST_VIOLATIONS", 10_000)
    cores, plan = MUTANTS[name]
    for seed in range(10):
        assert not run(seed, Cores(hosted=True), plan).violations
        found = run(seed, replace(cores, hosted=True), plan).violations
        if any(one.startswith(f"{Checker.LINEAR}: ") for one in found):
            return
    pytest.fail("no read was stale")
