"""The region campaign finds each of these defects, which are put back one at a time."""

import msgspec
import pytest
from tests.simulation.system import regions, world
from tests.simulation.system.ray_model import Surroundings
from tests.simulation.system.room import play
from tests.simulation.system.sleep import leave_guests_awake

from raylite.actors.primary.primary import Primary
from raylite.actors.registry.placement import hosts, supervisor
from raylite.policies.placement import actors, followers, units

pytestmark = pytest.mark.release


def standby_ignores_regions(patch):
    misfit = actors._misfit

    def only_by_node(wish, node, table):
        is_beside = wish.apart_from is not None and wish.apart_from.id == node.id
        return misfit(wish if is_beside else wish._replace(apart_from=None), node, table)

    patch.setattr(actors, "_misfit", only_by_node)


def zones_outrank_regions(patch):
    patch.setattr(followers, "MIN_DOMAINS_TO_SURVIVE_ONE", 99)


def wake_stays_in_its_region(patch):
    patch.setattr(hosts, "choose_region", lambda wish, *_: wish.region)


def dedicated_actors_stay(patch):
    patch.setattr(units, "_better_node", lambda *_: None)


def actors_report_their_intended_region(patch):
    dedicated_actors_stay(patch)
    node = Surroundings.node
    patch.setattr(Surroundings, "node", lambda one: msgspec.structs.replace(node(one), region=""))


def silence_is_no_fault(patch):
    patch.setattr(supervisor, "judge_process", lambda *_, **__: None)


def failing_reads_are_no_fault(patch):
    patch.setattr(Primary, "_read_problem", lambda _: "")


@pytest.mark.timeout(600)
@pytest.mark.parametrize(
    ("defect", "seed", "check"),
    [
        (standby_ignores_regions, 25, world.SERVES),
        (zones_outrank_regions, 7, world.SURVIVES),
        (wake_stays_in_its_region, 1, world.WAKES),
        (dedicated_actors_stay, 0, world.PLACES),
        (actors_report_their_intended_region, 0, world.REPORTS),
        (silence_is_no_fault, 9, world.SERVES),
        (silence_is_no_fault, 16, world.SERVES),
        (failing_reads_are_no_fault, 71, world.SERVES),
    ],
)
def test_campaign_finds_the_defect(defect, seed, check, monkeypatch):
    defect(monkeypatch)
    leave_guests_awake(monkeypatch)
    monkeypatch.setattr(
        world.World.expect_convergence, "__defaults__", (100.0,)
    )  # so that a failure ends sooner
    run = play(seed, regions.lose_and_return, **regions.options(seed))
    assert any(f"FAILED: {check}:" in line for line in run.noted), "\n".join([*run.noted, run.error])
