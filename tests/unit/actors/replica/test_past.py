"""Earlier states that a replica builds for its readers."""

from __future__ import annotations

import asyncio
import time
from pathlib import Path

import pytest

from raylite.actors.replica.replica import ReplicaTimeTravelReader
from raylite.protocol.bookmark import Bookmark, empty_log_bookmark
from raylite.protocol.errors import Unreachable
from raylite.protocol.query import Mode, Query, Statement
from raylite.protocol.regions import Regions
from raylite.protocol.system import Settings
from raylite.runtime.platform.machine import boottime


def test_a_state_that_takes_long_is_built_once_however_often_it_is_asked_for(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Whoever gave up left a build behind, and asked for another one."""
    built: list[Bookmark] = []

    def build(_: ReplicaTimeTravelReader, goal: Bookmark) -> Path:
        built.append(goal)
        time.sleep(0.2)
        raise Unreachable("cold storage", "the test has none")

    monkeypatch.setattr(ReplicaTimeTravelReader, "_get_or_restore_file", build)

    async def case() -> None:
        past = ReplicaTimeTravelReader(
            Settings("system", str(tmp_path), b"key", Regions()), "a", tmp_path / "past"
        )
        query = Query("a", Mode.RUN, (Statement("SELECT 1"),), "", 1.0, at=str(empty_log_bookmark("a")))
        for _ in range(5):
            assert await past.read(query, boottime() + 0.01) is None
        assert len(built) == 1
        assert await past.read(query, boottime() + 10) is None
        assert len(built) == 1

    asyncio.run(case())
