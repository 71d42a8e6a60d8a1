"""Run Ray's dashboard without its usage statistics task: `python ray_dashboard.py DASHBOARD_SCRIPT ARGUMENTS`.

Even with statistics disabled, that task asks three cloud metadata services where it runs, and after
`ray start` it posts one report. Ray has no setting that skips it.
"""

from __future__ import annotations

import importlib
import os
import runpy
import sys


async def _skip_usage_stats_task(_module: object) -> None:
    """Do nothing. This replaces the dashboard's usage statistics task.

    The task's module stays loaded, because the dashboard uses its routes.
    """


def main() -> None:
    """Disable the usage statistics task, then run Ray's dashboard script, whose path is the first argument."""
    # By default, the dashboard reads the memory maps of its own ten processes every 5 s, for metrics about itself.
    os.environ.setdefault("METRICS_RECORD_INTERVAL_S", "60")
    importlib.import_module(
        "ray.dashboard.modules.usage_stats.usage_stats_head"
    ).UsageStatsHead.run = _skip_usage_stats_task
    del sys.argv[0]
    runpy.run_path(sys.argv[0], run_name="__main__")


if __name__ == "__main__":
    main()
