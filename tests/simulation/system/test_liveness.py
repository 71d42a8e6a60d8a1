"""The campaign of liveness.py, and a mutant for each rule of failure handling that it must detect.

After a change of timing, `python -m tests.simulation.system.test_liveness NAME` finds another seed for a mutant.
"""

import math
import sys
from itertools import count

import pytest
from tests.simulation.system.helpers import played, returning
from tests.simulation.system.liveness import OPTIONS, Campaign, lasting_faults, unexpected
from tests.simulation.system.room import play
from tests.simulation.system.sleep import leave_guests_awake

from raylite.actors.follower.follower import Follower
from raylite.actors.primary.members import FollowerRejoiner
from raylite.actors.primary.primary import Primary
from raylite.actors.registry.failover import failover
from raylite.actors.registry.followers.vacancies import Vacancies
from raylite.actors.registry.placement.locations import ActorLocations
from raylite.actors.registry.placement.moves import DatabaseMover
from raylite.actors.registry.standby import Standby
from raylite.actors.registry.supervision import node_watch
from raylite.policies.failover import SLOW_STARTS, decide_failover
from raylite.protocol.health import Fault
from raylite.router.transport import connections

pytestmark = pytest.mark.slow

SERVES = "every database serves"


def ignoring(*faults):
    def decide(report, *others):
        if report.trouble and report.trouble.fault in faults:
            report = report._replace(trouble=None)
        if Fault.CANNOT_WRITE in faults:
            report = report._replace(node=report.node._replace(disk_problem=""))
        return decide_failover(report, *others)

    return failover, "decide_failover", decide


MUTANTS = {
    "stays on a failed disk": (0, SERVES, ignoring(Fault.CANNOT_WRITE)),
    "stays without a quorum": (30, SERVES, ignoring(Fault.NO_QUORUM)),
    "stays where it cannot open": (3, "databases return to their files", ignoring(Fault.CANNOT_OPEN)),
    "stays where its download hangs": (
        52,
        "databases return to their files",
        ignoring(*SLOW_STARTS, Fault.CANNOT_OPEN),
    ),
    "silence counts without a quorum": (
        0,
        "working primaries stay",
        (node_watch, "count_silence", lambda before, seconds, **_: before + seconds),
    ),
    "no witnesses": (22, "working primaries stay", (Follower, "can_reach", returning(False))),
    "standby ignores the report": (14, SERVES, (Standby, "_would_do_better", returning(False))),
    "standby waits for every lease": (50, SERVES, (Standby, "_is_registry_lost", lambda *_: False)),
    "moves before the download": (
        25,
        "a primary waits for the download",
        (DatabaseMover, "_prepare_node", returning(None)),
    ),
    "tries the same node again": (
        32,
        "the next node is tried",
        (ActorLocations, "record_failure", lambda *_: None),
    ),
    "absent members get no vote": (5, SERVES, (Vacancies, "reserve", returning(None))),
    "a stuck repair keeps it awake": (
        4,
        "idle databases hibernate",
        (FollowerRejoiner, "can_repair", lambda _, leader: leader.is_rejoining_or_replacing_follower),
    ),
    "an adopted file is trusted": (6, "damage is reported", (Primary, "_on_file_adopted", lambda _: None)),
    "compaction passes the file": (
        3,
        "databases return to their files",
        (Primary, "_checkpoint_through", lambda *_: None),
    ),
    "clients stay with a deposed primary": (7, SERVES, (connections, "_DEPARTED_CLOSE_SECONDS", math.inf)),
}
"""The seed that detects each mutant, the checker that reports it, and the arguments of `setattr`."""


def failed_checker(seed):
    found = play(seed, lasting_faults, **OPTIONS)
    assert not unexpected(found.crashes), "a mutant that crashes proves nothing"
    return found.checker


@pytest.mark.parametrize("seed", range(len(Campaign.PASSING_FAULTS)))
def test_three_healthy_nodes_serve_every_database(seed):
    played(lasting_faults, seed, **OPTIONS)


@pytest.mark.release(except_first=True)
@pytest.mark.parametrize("name", MUTANTS)
def test_campaign_detects_mutant(name, monkeypatch):
    seed, checker, change = MUTANTS[name]
    leave_guests_awake(monkeypatch)
    played(lasting_faults, seed, **OPTIONS)
    monkeypatch.setattr(*change)
    assert failed_checker(seed) == checker


if __name__ == "__main__":
    _, checker, change = MUTANTS[sys.argv[1]]
    setattr(*change)
    leave_guests_awake(pytest.MonkeyPatch())
    print(next(seed for seed in count() if failed_checker(seed) == checker))
