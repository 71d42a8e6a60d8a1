import pytest

from raylite.policies.failover import (
    Candidate,
    NodeReport,
    PrimaryReport,
    Urgency,
    choose_successor,
    count_silence,
    decide_failover,
    judge_process,
)
from raylite.protocol.health import Fault, Readiness, Trouble

LEASE = 2.0
NEAR = Candidate("near", Readiness.NEEDS_DOWNLOAD)
FAR_WITH_FILE = Candidate("far", Readiness.HAS_FILE, distance_km=5000)
UNFIT = Candidate("unfit", Readiness.UNFIT)
UP, FULL = NodeReport(), NodeReport(disk_problem="full")
CUT_OFF = NodeReport(2.0, is_reached_by_quorum=True)


@pytest.mark.parametrize(
    "report",
    [
        PrimaryReport(UP, None, 99),
        PrimaryReport(NodeReport(1.0), None, 99),
        PrimaryReport(NodeReport(5.0, may_be_starting=True), None, 99),
        PrimaryReport(CUT_OFF, None, 29),
        PrimaryReport(FULL, None, 0.5),
        PrimaryReport(FULL, Trouble(Fault.BLOCKED), 99),
        PrimaryReport(UP, Trouble(Fault.OPENING), 4),
        PrimaryReport(UP, Trouble(Fault.REPLAYING), 4),
    ],
)
def test_primary_is_left_alone(report):
    assert decide_failover(report, [NEAR, FAR_WITH_FILE], LEASE) is None


@pytest.mark.parametrize(
    ("report", "successor"),
    [
        (PrimaryReport(CUT_OFF, None, 30), NEAR),
        (PrimaryReport(FULL, None, 1), NEAR),
        (PrimaryReport(FULL, None, 1, can_commit_elsewhere=False), None),
        (PrimaryReport(UP, Trouble(Fault.CANNOT_WRITE), 1), NEAR),
        (PrimaryReport(UP, Trouble(Fault.CRASHING), 1), NEAR),
        (PrimaryReport(UP, Trouble(Fault.NO_QUORUM), 1), NEAR),
        (PrimaryReport(UP, Trouble(Fault.NO_QUORUM), 1, Readiness.HAS_FILE), None),
        (PrimaryReport(UP, Trouble(Fault.CANNOT_OPEN), 1), FAR_WITH_FILE),
        (PrimaryReport(UP, Trouble(Fault.OPENING), 5, Readiness.NEEDS_DOWNLOAD), FAR_WITH_FILE),
        (PrimaryReport(UP, Trouble(Fault.OPENING), 5, Readiness.HAS_FILE), None),
        (PrimaryReport(UP, Trouble(Fault.REPLAYING), 5, Readiness.NEEDS_DOWNLOAD), FAR_WITH_FILE),
    ],
)
def test_faulty_primary_moves_only_to_a_better_node(report, successor):
    assert decide_failover(report, [UNFIT, NEAR, FAR_WITH_FILE], LEASE)[1:] == (Urgency.FAULT, successor)
    assert decide_failover(report, [UNFIT], LEASE).successor is None


@pytest.mark.parametrize(("fault", "successor"), [(Fault.OPENING, NEAR), (Fault.REPLAYING, None)])
def test_busy_host_loses_a_primary_only_if_that_has_no_quorum_yet(fault, successor):
    report = PrimaryReport(UP, Trouble(fault), 99, Readiness.UNFIT)
    assert decide_failover(report, [NEAR], LEASE).successor == successor


def test_primary_leaves_a_lost_node_at_once():
    assert decide_failover(PrimaryReport(NodeReport(1.25), None, 0), [NEAR], LEASE)[1:] == (
        Urgency.LOST,
        NEAR,
    )


@pytest.mark.parametrize(
    ("silent_seconds", "restart_ages", "has_responded", "fault"),
    [
        (9.9, (), True, None),
        (10, (), True, Fault.SILENT),
        (299, (), False, None),
        (300, (), False, Fault.SILENT),
        (0, (1, 2), True, None),
        (0, (1, 2, 59), True, Fault.CRASHING),
        (0, (1, 2, 60), True, None),
        (10, (11, 12, 13), True, Fault.SILENT),
    ],
)
def test_process_has_a_fault_if_it_stays_silent_or_keeps_restarting(
    silent_seconds, restart_ages, has_responded, fault
):
    trouble = judge_process(silent_seconds, restart_ages, has_responded=has_responded)
    assert trouble == (fault and Trouble(fault))


@pytest.mark.parametrize("node", [UP, FULL])
def test_primary_leaves_a_silent_process_at_once(node):
    decision = decide_failover(PrimaryReport(node, Trouble(Fault.SILENT), 0), [FAR_WITH_FILE, NEAR], LEASE)
    assert decision[1:] == (Urgency.LOST, NEAR)


def test_silent_process_on_a_cut_off_node_may_still_serve():
    silent = Trouble(Fault.SILENT)
    assert decide_failover(PrimaryReport(CUT_OFF, silent, 29), [NEAR], LEASE) is None
    assert decide_failover(PrimaryReport(CUT_OFF, silent, 30), [NEAR], LEASE)[1:] == (Urgency.FAULT, NEAR)


def test_every_node_is_tried_before_one_is_tried_again():
    with_file = Candidate("file", Readiness.HAS_FILE, guests=99)
    assert choose_successor([NEAR, FAR_WITH_FILE, with_file]) == with_file
    tried = [NEAR._replace(failed_at=2), with_file._replace(failed_at=1)]
    assert choose_successor([*tried, FAR_WITH_FILE]) == FAR_WITH_FILE
    assert choose_successor(tried).host == "file"


def test_silence_counts_only_with_a_quorum():
    assert count_silence(1.0, 0.5, has_quorum=True) == 1.5
    assert count_silence(1.0, 0.5, has_quorum=False) == -0.5
    assert count_silence(1.0, 3600, has_quorum=False) == -10
