"""Files on their way in or out by HTTP, and the work on them between requests: bounded, and gone in the end.

Both are found by keys that cannot be guessed, and dropped when they were not asked for for long; one that can be spared
is dropped before, when its place is needed.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
import secrets
import shutil
from collections import OrderedDict
from collections.abc import Callable, Coroutine
from pathlib import Path
from typing import Final, Generic, Protocol, TypeVar

from raylite.actors.platform import threads
from raylite.actors.storage.spool import translated
from raylite.policies import limits
from raylite.policies.errors import Error, OutcomeUnknown, Overloaded
from raylite.router.features.files.transfer.moving import Step, Watch
from raylite.router.http.error_text import error_text
from raylite.router.http.reading import Rejected

T = TypeVar("T")

_WAIT_ADVICE: Final = "Try again after an import has finished or an export has been downloaded."


class Spool:
    """The folder, made when it is first needed: no other process or user has it."""

    def __init__(self, folder: Path) -> None:
        """What an earlier process left there goes."""
        shutil.rmtree(folder, ignore_errors=True)
        self._folder = folder
        self._ready = False
        self._turn = asyncio.Lock()
        self._tasks: set[asyncio.Task[object]] = set()
        self._removing: set[asyncio.Task[None]] = set()

    async def place(self) -> Path:
        """A name for one more file; raises `Overloaded` while there is too much, `StorageFull`."""
        async with self._turn:
            return await threads.run(self._place)

    def begin(self, work: Callable[[Watch], Coroutine[object, object, T]]) -> Job[T]:
        """Work on files, which `close` ends."""
        job = Job(work)
        self._tasks.add(job.task)
        job.task.add_done_callback(self._tasks.discard)
        return job

    def remove(self, path: Path) -> None:
        """Removes a file, soon."""
        removing = asyncio.get_running_loop().create_task(asyncio.to_thread(_unlink, path))
        self._removing.add(removing)
        removing.add_done_callback(self._removing.discard)

    async def removed(self) -> None:
        """Returns when all files are gone that were to be removed."""
        await asyncio.gather(*self._removing, return_exceptions=True)

    async def close(self) -> None:
        """Ends all work, and removes all files."""
        tasks = list(self._tasks)
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)
        await self.removed()
        async with self._turn:  # `place` may be creating the folder.
            if self._ready:
                self._ready = False
                await threads.run(lambda: shutil.rmtree(self._folder, ignore_errors=True))

    def _place(self) -> Path:
        with translated(self._folder):
            if not self._ready:
                self._folder.mkdir(mode=0o700, parents=True)
                self._ready = True
            held = sum(map(_size, self._folder.iterdir()))
        if held > limits.HTTP_SPOOL_BYTES:
            raise Overloaded(
                f"the gateway has used its quota of {limits.HTTP_SPOOL_BYTES:,} bytes for import and export files",
                limits.HTTP_SPOOL_BYTES,
                _WAIT_ADVICE,
            )
        return self._folder / secrets.token_hex(8)


def _unlink(path: Path) -> None:
    with contextlib.suppress(OSError):  # what stays is gone with the folder
        path.unlink()


def _size(path: Path) -> int:
    try:
        return path.stat().st_size
    except FileNotFoundError:  # it was removed meanwhile
        return 0


_LOGGER: Final = logging.getLogger(__name__)


class Job(Generic[T]):
    """One. work: is told whom to tell of its steps."""

    def __init__(self, work: Callable[[Watch], Coroutine[object, object, T]]) -> None:
        self._step: Step | None = None
        self.task = asyncio.get_running_loop().create_task(work(self._watch))
        self.task.add_done_callback(_seen)

    async def wait(self) -> None:
        """Returns when it is over, or after a second."""
        await asyncio.wait((self.task,), timeout=limits.TRANSFER_HOLD_SECONDS)

    @property
    def status(self) -> str:
        """In the words of the API."""
        if not self.task.done():
            return "active"
        return "complete" if self.error is None else "error"

    @property
    def error(self) -> Error | None:
        """How it failed."""
        if not self.task.done():
            return None
        if self.task.cancelled():
            return OutcomeUnknown(
                "the import or export job", "the gateway stopped the job before it finished"
            )
        error = self.task.exception()
        if error is None or isinstance(error, Error):
            return error
        reason = f"internal error ({type(error).__name__}); the gateway's log has the traceback"
        return OutcomeUnknown("the import or export job", reason)

    @property
    def problem(self) -> str | None:
        """The same in words."""
        return None if self.error is None else error_text(self.error)

    def messages(self) -> list[str]:
        """What is new since this was last called."""
        step, self._step = self._step, None
        if step is None:
            return []
        return [f"{step.name}: {step.done:,}" + (f" of {step.total:,}" if step.total else "") + " bytes"]

    def _watch(self, step: Step) -> None:
        """Any thread may call it."""
        self._step = step


def _seen(task: asyncio.Task[T]) -> None:
    """An error that nobody asks for is no accident here; a defect is, asked for or not."""
    error = None if task.cancelled() else task.exception()
    if error is not None and not isinstance(error, Error):
        _LOGGER.error("internal error during an import or export", exc_info=error)


KEY_BYTES = 24


class Keepable(Protocol):
    """What can be kept."""

    @property
    def busy(self) -> bool:
        """Whether it must not be dropped now, however long nobody asks for it."""
        ...

    @property
    def spare(self) -> bool:
        """Whether it may be dropped for another one's place."""
        ...

    @property
    def seconds(self) -> float:
        """How long it is kept, from when it was last asked for on."""
        ...

    def drop(self) -> None:
        """Ends it."""
        ...


K = TypeVar("K", bound=Keepable)


class Kept(Generic[K]):
    """Some of them; belongs to one event loop. what: what they are, for errors; gone: what to do without one.

    Invariant: they are in the order in which they were asked for last.
    """

    def __init__(self, what: str, gone: str) -> None:
        self._what, self._gone = what, gone
        self._held: OrderedDict[str, K] = OrderedDict()
        self._timers: dict[str, asyncio.TimerHandle] = {}

    def add(self, make: Callable[[], K]) -> str:
        """The key of one more, which is made once it has a place; raises `Overloaded`."""
        if len(self._held) >= limits.HTTP_TRANSFERS and not self.give_way():
            raise Overloaded(
                f"this gateway has reached its limit of {limits.HTTP_TRANSFERS} unfinished {self._what}s",
                limits.HTTP_TRANSFERS,
            )
        key = secrets.token_hex(KEY_BYTES)
        self._held[key] = make()
        self.touch(key)
        return key

    def get(self, key: str) -> K:
        """The thing, which counts as asked for now; raises `Rejected`."""
        if key not in self._held:
            raise Rejected(
                404,
                f"unknown {self._what}: it has expired, it was started on another gateway, or this gateway has "
                f"restarted. {self._gone}",
            )
        self.touch(key)
        return self._held[key]

    def find(self, wanted: Callable[[K], bool]) -> str | None:
        """The key of one that is wanted."""
        return next((key for key, one in self._held.items() if wanted(one)), None)

    def touch(self, key: str) -> None:
        """It is dropped so long after now, if it was not already."""
        if key not in self._held:
            return
        if key in self._timers:
            self._timers.pop(key).cancel()
        self._held.move_to_end(key)
        loop = asyncio.get_running_loop()
        self._timers[key] = loop.call_later(self._held[key].seconds, self._expire, key)

    def give_way(self) -> bool:
        """Drops the one that can be spared that was not asked for for longest; False if there is none."""
        key = self.find(lambda one: one.spare)
        if key is not None:
            self._drop(key)
        return key is not None

    def clear(self) -> None:
        """Drops all of them."""
        for timer in self._timers.values():
            timer.cancel()
        self._timers.clear()
        for thing in self._held.values():
            thing.drop()
        self._held.clear()

    def _expire(self, key: str) -> None:
        if self._held[key].busy:
            self.touch(key)
            return
        self._drop(key)

    def _drop(self, key: str) -> None:
        self._timers.pop(key).cancel()
        self._held.pop(key).drop()
