"""`just way`: how many functions and files of the project a write and a read run through, by process.

What counts is the usual case: what runs each time, of several. The copies hear of a write on its way, too, but nobody
waits for them.
"""

from __future__ import annotations

import asyncio
import sys
from collections.abc import Awaitable, Callable, Mapping
from pathlib import Path
from types import FrameType

import greenlet
from tests.simulation.system.loop import running
from tests.simulation.system.room import play
from tests.simulation.system.system import Driver, System
from tests.simulation.system.workload import prepared
from tests.support import source

import raylite

FOLDERS = tuple(str(Path(raylite.__file__).parent / name) for name in source.FOLDERS)
Function = tuple[str, str]
"""Its file and its name."""
Way = Mapping[str, frozenset[Function]]
"""By kind of process."""
TIMES = 12


class Trace:
    """The functions that run while it is on, in each process."""

    def __init__(self) -> None:
        self.seen: dict[str, set[Function]] = {}

    def __enter__(self) -> Trace:
        greenlet.settrace(self._switched)
        sys.setprofile(self._called)
        return self

    def __exit__(self, *_: object) -> None:
        greenlet.settrace(None)
        sys.setprofile(None)

    def _switched(self, *_: object) -> None:
        """Each thread has a profile function of its own."""
        sys.setprofile(self._called)

    def _called(self, frame: FrameType, event: str, _: object) -> None:
        code = frame.f_code
        is_function = "<" not in code.co_name or code.co_name == "<lambda>"
        if event == "call" and code.co_filename.startswith(FOLDERS) and is_function:
            process = running.get()
            kind = process.name.partition(":")[0] if process else ""
            self.seen.setdefault(kind, set()).add((code.co_filename, code.co_qualname))


async def usual(work: Callable[[], Awaitable[object]]) -> Way:
    """What runs each time that this is done."""
    for _ in range(TIMES):
        await work()
    traces: list[Trace] = []
    for _ in range(TIMES):
        await asyncio.sleep(0.2)
        with Trace() as trace:
            await work()
        traces.append(trace)
    kinds = set(traces[0].seen).intersection(*(one.seen for one in traces))
    return {
        kind: frozenset(traces[0].seen[kind].intersection(*(one.seen[kind] for one in traces)))
        for kind in kinds
    }


async def ways(system: System) -> Mapping[str, Way]:
    """Those of a write to the primary, and of a read in a session whose replica is near, or even on the same node."""
    driver = system.driver("driver", "weur")
    beside = system.driver("driver", "weur", beside="node-0")

    async def write() -> Way:
        database = await prepared(driver, "shop")
        insert = database.prepare("INSERT INTO t VALUES (1)")
        await asyncio.sleep(5)
        return await usual(insert.run)

    async def read(there: Driver) -> Way:
        session = (await there.connect("shop")).with_session()
        return await usual(session.prepare("SELECT n FROM t LIMIT 1").raw)

    return {
        "write": await driver.start(write()),
        "read": await driver.start(read(driver)),
        "read without a call": await beside.start(read(beside)),
    }


def measured() -> Mapping[str, Way]:
    """The ways of today's code; the same each time."""
    played = play(1, ways)
    assert not played.error, played.error
    found: Mapping[str, Way] = played.found
    return found


def length(way: Way, *, without: str = "replica") -> tuple[int, int]:
    """How many different functions and files there are in it, not counting processes that nobody waits for."""
    functions = {one for kind, part in way.items() if kind != without for one in part}
    return len(functions), len({file for file, _ in functions})


def main() -> None:
    """Prints them, each function with `--all`."""
    for what, way in measured().items():
        functions, files = length(way, without="replica" if what == "write" else "")
        print(f"{what}: {functions} functions in {files} files")
        for kind, part in way.items():
            print(f"  {kind}: {len(part)} in {len({file for file, _ in part})}")
            for file, name in sorted(part) if "--all" in sys.argv else ():
                print(f"    {Path(file).relative_to(Path(raylite.__file__).parent)} {name}")


if __name__ == "__main__":
    main()
