"""Each misreading of the protocol is switched on, and the checker that is named for it must notice.

Scripts steer the faults to where the defect shows; without a misreading they must be clean.
"""

from __future__ import annotations

import msgspec
import pytest
from tests.simulation.core import mutant_leaders, mutant_logs, steering
from tests.simulation.core.checkers import Checker
from tests.simulation.core.cores import PRODUCTION, Cores
from tests.simulation.core.faults import Plan
from tests.simulation.core.mutant_leaders import led_by
from tests.simulation.core.mutant_logs import holding, promising
from tests.simulation.core.run import DEFAULT_PLAN, run
from tests.simulation.core.steering import steered

pytestmark = pytest.mark.slow

MOST_SEEDS = 60
CLEAN_SEEDS = 3

BLIND = DEFAULT_PLAN
DIVERGENCE = steered(steering.divergence(1))
OVERTAKEN = steered(steering.overtaken)
ORPHANED = steered(steering.orphaned_tail)
SLEEP = steered(steering.long_sleep)


class Misreading(msgspec.Struct, frozen=True):
    """What is misread, where, how a run is led there, and who must notice. seed: one by which it was noticed."""

    what: str
    cores: Cores
    plan: Plan
    checker: str
    seed: int = 0


MISREADINGS = [
    Misreading(
        "a follower acknowledges the highest sequence that it has",
        Cores(follower=mutant_logs.AcknowledgesItsTail, primary=led_by(mutant_leaders.CountsSequences)),
        OVERTAKEN,
        Checker.COMMITTED,
        seed=20,
    ),
    Misreading(
        "every matching append truncates what follows its previous",
        Cores(follower=holding(mutant_logs.TruncatesWhatFollows)),
        BLIND,
        Checker.KEPT,
    ),
    Misreading(
        "the commit position is taken as sent",
        Cores(follower=holding(mutant_logs.CommitsAsSent), primary=led_by(mutant_leaders.TalksMuch)),
        DIVERGENCE,
        Checker.KEPT,
        seed=2,
    ),
    Misreading(
        "the commit position is clamped to the own tail",
        Cores(follower=holding(mutant_logs.CommitsUpToItsTail), primary=led_by(mutant_leaders.TalksMuch)),
        DIVERGENCE,
        Checker.COMMITTED,
        seed=4,
    ),
    Misreading(
        "a promise returns the promised epoch as the tail's epoch",
        Cores(follower=mutant_logs.PromisesTheNewEpochAsItsTail),
        steered(steering.short_epoch),
        Checker.ORDER,
    ),
    Misreading(
        "a higher append does not raise the promise",
        Cores(follower=mutant_logs.PromisesNothingByAppend),
        steered(steering.two_epochs),
        Checker.ORDER,
        seed=1,
    ),
    Misreading(
        "the digest leaves the epoch out",
        Cores(
            describe=mutant_logs.without_epoch,
            follower=mutant_logs.FollowerWithoutEpoch,
            replica=mutant_logs.ReplicaWithoutEpoch,
        ),
        steered(steering.same_beginning),
        Checker.COMMITTED,
    ),
    Misreading(
        "an empty disk answers a promise",
        Cores(follower_process=mutant_logs.AnswersFromAnEmptyDisk),
        steered(steering.lost_disk),
        Checker.ORDER,
        seed=1,
    ),
    Misreading(
        "an older epoch's entries count before the first entry of the own one",
        Cores(primary=led_by(mutant_leaders.CountsOldEntries)),
        ORPHANED,
        Checker.COMMITTED,
    ),
    Misreading(
        "an adopted tail is written into the primary's file before it is committed",
        Cores(primary=mutant_leaders.WritesAdoptedTailIntoFile),
        ORPHANED,
        Checker.VISIBLE,
    ),
    Misreading(
        "reads pass the gate", Cores(primary=mutant_leaders.SkipsGateForReads), BLIND, Checker.VISIBLE
    ),
    Misreading(
        "errors pass the gate",
        Cores(primary_process=mutant_leaders.SkipsGateForErrors),
        BLIND,
        Checker.VISIBLE,
        seed=5,
    ),
    Misreading(
        "the lease is not checked", Cores(primary=mutant_leaders.ChecksNoLease), SLEEP, Checker.LINEAR, 14
    ),
    Misreading(
        "the lease counts from the acknowledgement",
        Cores(primary=led_by(mutant_leaders.LeasedFromTheAnswer)),
        SLEEP,
        Checker.LEASE,
        seed=7,
    ),
    Misreading(
        "the lease is forgotten at a follower's restart",
        Cores(follower=promising(mutant_logs.ForgetsItsLease)),
        steered(steering.restarts_at_once),
        Checker.LEASE,
    ),
    Misreading(
        "an acknowledgement counts for the lease that did not renew it",
        Cores(follower=promising(mutant_logs.ClaimsToRenew)),
        steered(steering.lost_disk),
        Checker.LEASE,
        seed=7,
    ),
    Misreading(
        "the lease needs no quorum of each set",
        Cores(primary=led_by(mutant_leaders.AsksOneSetOnly)),
        steered(steering.torn_change),
        Checker.LEASE,
        seed=1,
    ),
    Misreading(
        "the new members alone count before the entry that names both sets is committed",
        Cores(primary=led_by(mutant_leaders.EndsChangesEarly)),
        steered(steering.torn_change),
        Checker.COMMITTED,
        seed=88,
    ),
    Misreading(
        "a repeated or late rebase drops what was acknowledged since",
        Cores(follower=holding(mutant_logs.DropsWhatFollowsABase)),
        steered(steering.late_rebase),
        Checker.ORDER,
        seed=24,
    ),
    Misreading(
        "a follower compacts what is not committed",
        Cores(follower=holding(mutant_logs.CompactsAllItHolds)),
        BLIND,
        Checker.COMMITTED,
        seed=7,
    ),
    Misreading(
        "the membership is kept outside the log",
        Cores(primary=mutant_leaders.KeepsToTheMembersItWasTold),
        steered(steering.stale_hint),
        Checker.ORDER,
        seed=14,
    ),
    Misreading(
        "a replica publishes by number instead of digest",
        Cores(replica=mutant_logs.PublishesByNumber, primary=led_by(mutant_leaders.TalksMuch)),
        DIVERGENCE,
        Checker.VISIBLE,
        seed=5,
    ),
    Misreading(
        "a replica keeps old frames across epochs",
        Cores(replica=mutant_logs.KeepsOldFrames),
        OVERTAKEN,
        Checker.VISIBLE,
        seed=17,
    ),
    Misreading(
        "a replica recovers a left-over WAL",
        Cores(replica_file=mutant_logs.RecoversLeftOverWal),
        steered(steering.replicas_crash),
        Checker.VISIBLE,
        seed=7,
    ),
    Misreading(
        "a session sends two queries at once",
        Cores(session=mutant_leaders.AsksTwoAtOnce),
        BLIND,
        Checker.SESSION,
    ),
    Misreading(
        "a write is repeated after its key is forgotten",
        Cores(keys=mutant_leaders.ForgetsWithoutKnowing),
        BLIND,
        Checker.ACKNOWLEDGED,
        seed=47,
    ),
    Misreading(
        "a primary begins without the keys of those before it",
        Cores(primary_process=mutant_leaders.BeginsWithoutKeys),
        BLIND,
        Checker.ACKNOWLEDGED,
        seed=45,
    ),
]


def notices(checker: str, seed: int, cores: Cores, plan: Plan) -> bool:
    return any(one.startswith(f"{checker}: ") for one in run(seed, cores, plan).violations)


@pytest.mark.parametrize("misreading", MISREADINGS, ids=lambda one: one.what)
def test_it_is_noticed_that(misreading: Misreading) -> None:
    seeds = (misreading.seed, *range(MOST_SEEDS))
    assert any(notices(misreading.checker, seed, misreading.cores, misreading.plan) for seed in seeds)


@pytest.mark.parametrize("misreading", MISREADINGS, ids=lambda one: one.what)
def test_nothing_is_noticed_without_the_misreading_that(misreading: Misreading) -> None:
    assert not run(misreading.seed, PRODUCTION, misreading.plan).violations


def test_a_leader_may_send_its_commit_position_to_a_peer_that_lacks_that_entry() -> None:
    cores = Cores(primary=led_by(mutant_leaders.TalksMuch))
    for seed in range(CLEAN_SEEDS):
        assert not run(seed, cores, BLIND).violations
        assert not run(seed, cores, DIVERGENCE).violations
