"""Whole systems under seeded faults: a few runs here, thousands by `just simulate-system`."""

from __future__ import annotations

import os
import subprocess
import sys
from pathlib import Path

import pytest
from tests.simulation.system import chores
from tests.simulation.system.room import play
from tests.simulation.system.run import everything

pytestmark = pytest.mark.slow

ROOT = Path(__file__).parents[3]


@pytest.mark.release
@pytest.mark.parametrize("first", range(0, 4, 2))
def test_no_seed_breaks_a_promise(first: int) -> None:
    for seed in range(first, first + 2):
        found = play(seed, everything)
        assert not found.error, "\n".join([f"seed {seed}", *found.noted, found.error])


@pytest.mark.release
@pytest.mark.timeout(600)
@pytest.mark.parametrize(("seed", "flags"), [(7, []), (7320699021, ["--chores"])])
def test_a_seed_always_does_the_same_also_in_another_process(seed, flags) -> None:
    here = play(seed, chores.chores, **chores.options(seed)) if flags else play(seed, everything)
    there = subprocess.run(
        [sys.executable, "-m", "tests.simulation.system", "--seed", str(seed), *flags],
        cwd=ROOT, env=os.environ | {"PYTHONHASHSEED": "1", "PYTHONPATH": f"{ROOT}/src{os.pathsep}{ROOT}"},
        capture_output=True, text=True, check=True, timeout=500,
    )  # fmt: skip
    assert f"trace {here.trace & (1 << 64) - 1:016x}" in there.stdout


@pytest.mark.parametrize("seed", [5, 6])  # in 6, a move and an operator choose the same new follower
def test_no_seed_breaks_residency(seed):
    found = play(seed, everything, resident=True)
    assert not found.error, "\n".join([*found.noted, found.error])
