"""What all tests share: quiet Ray, seeded property tests, which warnings fail, and which tests run in which process."""

from __future__ import annotations

import gc
import os
import signal

import pytest
from hypothesis import HealthCheck, settings

pytest.register_assert_rewrite("tests.support")

# Ray reads this when it is imported.
os.environ["RAY_USAGE_STATS_ENABLED"] = "0"
os.environ["RAY_USAGE_STATS_REPORT_URL"] = "disabled"
# Under `uv run`, Ray would upload this repository and build an environment for it on every node of a test's cluster.
os.environ["RAY_ENABLE_UV_RUN_RUNTIME_ENV"] = "0"

# A script's background job inherits an ignored SIGINT, and the tests of Ctrl-C would hang there.
signal.signal(signal.SIGINT, signal.default_int_handler)

# A deadline per example measures the machine's other work; pytest's time limit bounds a test that hangs.
settings.register_profile(
    "random", deadline=None, suppress_health_check=[HealthCheck.too_slow], derandomize=False, print_blob=True
)
# Seeded by default, so that a developer's run tries the examples that CI tries.
settings.register_profile("seeded", settings.get_profile("random"), derandomize=True)
settings.load_profile("seeded")

# RAYLITE_FAIL_ON_WARNINGS chooses the filters. The default is `none`, because a user installs the newest dependencies,
# and any of them can begin to warn. `just` and `.ci/run` choose `all` for the locked versions, and otherwise `own`.
WARNING_FILTERS = {
    "none": [],
    "own": [
        r"error:::(raylite|pytest_raylite|tests|tools|benchmarks)\b",
        # Python attributes these to whichever code is running, such as the event loop or a finalizer.
        "error::ResourceWarning",
        "error::RuntimeWarning",
        "error::pytest.PytestUnraisableExceptionWarning",
        "error::pytest.PytestUnhandledThreadExceptionWarning",
    ],
    "all": ["error"],
}


def pytest_xdist_auto_num_workers(config: pytest.Config) -> int:
    """Half as many again as there are cores: many tests wait, for disks, processes or a second to pass."""
    return (os.cpu_count() or 1) * 3 // 2


def pytest_configure(config):
    """Choose the warnings that fail a test. Without a path or `-m`, run only the quick tests."""
    choice = os.environ.get("RAYLITE_FAIL_ON_WARNINGS") or "none"
    if choice not in WARNING_FILTERS:
        raise pytest.UsageError(f"RAYLITE_FAIL_ON_WARNINGS must be one of: {', '.join(WARNING_FILTERS)}")
    for line in WARNING_FILTERS[choice]:
        config.addinivalue_line("filterwarnings", line)

    if config.args_source is pytest.Config.ArgsSource.TESTPATHS and not config.option.markexpr:
        config.option.markexpr = "not slow and not release"


@pytest.hookimpl(wrapper=True)
def pytest_collection():
    """Hide the modules and the collected tests from the garbage collector, which would scan them over and over."""
    gc.disable()
    try:
        return (yield)
    finally:
        gc.collect()
        gc.freeze()
        gc.enable()


def pytest_itemcollected(item):
    is_first_case = hasattr(item, "callspec") and not any(item.callspec.indices.values())
    if is_first_case:
        item.own_markers[:] = [one for one in item.own_markers if not one.kwargs.get("except_first")]

    # The tests that share a fixture of their file go to one worker, so that only one worker builds it.
    scopes = {one[-1].scope for one in item._fixtureinfo.name2fixturedefs.values()}
    if scopes & {"module", "class"} and not item.get_closest_marker("xdist_group"):
        item.add_marker(pytest.mark.xdist_group(f"{item.path.parent.name}-{item.path.stem}"))
