"""What all tests share: quiet Ray, and how much hypothesis tries."""

from __future__ import annotations

import os

import pytest
from hypothesis import HealthCheck, settings

# Ray reads this when it is imported.
os.environ["RAY_USAGE_STATS_ENABLED"] = "0"
os.environ["RAY_USAGE_STATS_REPORT_URL"] = "disabled"
# Under `uv run`, Ray would upload this repository and build an environment for it on every node of a test's cluster.
os.environ["RAY_ENABLE_UV_RUN_RUNTIME_ENV"] = "0"

# A deadline per example measures the machine's other work; pytest's time limit bounds a test that hangs.
settings.register_profile(
    "random", deadline=None, suppress_health_check=[HealthCheck.too_slow], derandomize=False, print_blob=True
)
# Seeded by default, so that a developer's run tries the examples that CI tries.
settings.register_profile("seeded", settings.get_profile("random"), derandomize=True)
settings.load_profile("seeded")


def pytest_xdist_auto_num_workers(config: pytest.Config) -> int:
    """Half as many again as there are cores: many tests wait, for disks, processes or a second to pass."""
    return (os.cpu_count() or 1) * 3 // 2
