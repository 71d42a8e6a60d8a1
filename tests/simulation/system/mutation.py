"""Mutation tests: with a defect of defects.py put back, a named checker of a scenario must fail."""

from __future__ import annotations

import contextlib
import inspect
import traceback
from collections.abc import Callable
from pathlib import Path
from typing import Any

import msgspec
import pytest
from tests.simulation.system.checker import CheckFailed

from raylite.protocol.errors import Error


class Patch:
    """Replaces parts of raylite. A replacement that crashes leaves its traceback in a file, even in a child process."""

    def __init__(self, monkeypatch: pytest.MonkeyPatch, crash_log: Path) -> None:
        self._monkeypatch, self._crash_log = monkeypatch, crash_log

    def setattr(self, target: object, name: str, value: Any) -> None:
        async def awaited(*args: Any, **kwargs: Any) -> Any:
            with self._logging_crashes():
                return await value(*args, **kwargs)

        if isinstance(value, property):
            watched = property(self._logging_crashes()(value.fget))
        elif inspect.iscoroutinefunction(value):
            watched = awaited
        else:
            watched = self._logging_crashes()(value) if inspect.isfunction(value) else value
        self._monkeypatch.setattr(target, name, watched)

    @contextlib.contextmanager
    def _logging_crashes(self):
        try:
            yield
        except Exception as error:
            if not isinstance(error, Error):
                self._crash_log.write_text(traceback.format_exc())
            raise


class Defect(msgspec.Struct, frozen=True):
    """what: was wrong; put_back: makes it so again; breaks: the scenario whose `checker` must report it then."""

    what: str
    put_back: Callable[[Patch], None]
    breaks: Callable[[], None]
    checker: str


def check_detection(defect: Defect, monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    crash_log = tmp_path / "crash"
    defect.put_back(Patch(monkeypatch, crash_log))
    with pytest.raises(CheckFailed) as failed:
        defect.breaks()
    assert not crash_log.exists(), f"the mutant crashed: {crash_log.read_text()}"
    assert failed.value.name == defect.checker, f"another checker failed: {failed.value}"


def mutation_test(*defects: Defect):
    """Return a test with a case for each defect. Without the defect, each scenario is a test of its own."""

    @pytest.mark.slow
    @pytest.mark.parametrize("defect", defects, ids=lambda one: one.what)
    def test(defect, monkeypatch, tmp_path):
        check_detection(defect, monkeypatch, tmp_path)

    return test
