"""Rolls out a framework's own migrations, in worker processes.

Threads would not do: Django's migrations are bound by CPU time, and Alembic keeps the running one in global variables.
"""

from __future__ import annotations

import os
import pickle
import queue
import signal
import subprocess
import sys
import threading
from collections.abc import AsyncGenerator, Callable
from contextlib import aclosing, suppress
from dataclasses import dataclass, field
from functools import partial
from typing import IO, Any, Final

import cloudpickle

from raylite.client import lifecycle
from raylite.client.lifecycle import join_system_of_unpickled_handle
from raylite.client.matching import (
    DatabaseMatch,
    following_renames,
    map_databases_concurrently,
    matching_databases,
    with_retries,
)
from raylite.integrations.migrations.rollout import MigrationOutcome
from raylite.protocol.errors import DatabaseNotFound, Error
from raylite.router.remote.address import is_url
from raylite.runtime.platform.executor import run_in_daemon_thread
from raylite.runtime.platform.green_threads import refuse_greenlets

_WORKER_PROGRAM: Final = f"import sys; sys.path[:] = sys.argv[1:]; from {__name__} import serve; serve()"


@dataclass(slots=True)
class Attempt:
    """What one run of a framework's migrations has done to one database.

    Attributes:
        applied: The migrations that it has committed.
        pending: The migrations that a check has found missing.
        running: The migration that has begun and not committed, or "".
        is_repeatable: False while a migration runs outside a transaction. Only a person can then decide on a retry.
        needs_new_process: Whether the run may have failed because an earlier one has left state in the process.
        error: The class name and the text of the exception that ended the run. The exception may not pickle.
        cause: The raylite error behind that exception.
    """

    applied: list[str] = field(default_factory=list)
    pending: list[str] = field(default_factory=list)
    running: str = ""
    is_repeatable: bool = True
    needs_new_process: bool = False
    error: tuple[str, str] | None = None
    cause: Error | None = None


Migrate = Callable[[DatabaseMatch, Attempt], None]
"""Migrates a database, and keeps the `Attempt` current. Raises `DatabaseNotFound` if the database has lost its name."""


async def roll_out_with_framework(
    pattern: str, migrate: Migrate, parallel: int, token: str | None
) -> AsyncGenerator[MigrationOutcome]:
    """Migrate each matching database, and yield its outcome."""
    refuse_greenlets("migrating many databases", "Run this command without gevent's monkey patching.")
    data_dir = "" if is_url(pattern) else (await run_in_daemon_thread(lifecycle.settings)).data_dir
    is_reachable = not (data_dir and lifecycle.uses_in_process_system())  # from other processes
    workers = [_Worker(migrate, data_dir, starts_here=parallel == 1) for _ in range(parallel * is_reachable)]
    idle: list[Callable[[DatabaseMatch], Attempt]] = [one.run for one in workers] or [partial(_run, migrate)]

    async def migrate_on_idle_worker(match: DatabaseMatch) -> MigrationOutcome:
        run = idle.pop()
        try:
            return await _migrate_with_retries(run, match, token)
        finally:
            idle.append(run)

    outcomes = map_databases_concurrently(
        await matching_databases(pattern, token), migrate_on_idle_worker, len(idle)
    )
    try:
        async with aclosing(outcomes):
            async for outcome in outcomes:
                yield outcome
    finally:
        for worker in workers:
            await run_in_daemon_thread(worker.stop)


async def _migrate_with_retries(
    run: Callable[[DatabaseMatch], Attempt], match: DatabaseMatch, token: str | None
) -> MigrationOutcome:
    attempts: list[Attempt] = []

    async def attempt(current: DatabaseMatch) -> None:
        attempts.append(latest := await run_in_daemon_thread(partial(run, current)))
        if latest.cause is not None and latest.is_repeatable:
            raise latest.cause

    async def migrate(current: DatabaseMatch) -> None:
        if attempts and not attempts[-1].is_repeatable:  # it was renamed halfway, and the failure stands
            return
        with suppress(Error):
            await with_retries(partial(attempt, current))
        if isinstance(cause := attempts[-1].cause, DatabaseNotFound) and cause.name == current.name:
            raise cause

    outcome = MigrationOutcome(match.name)
    try:
        await following_renames(migrate, match, token)
        outcome.error = attempts[-1].error
    except DatabaseNotFound:
        outcome.was_database_deleted = True
    except Error as error:
        outcome.error = type(error).__name__, str(error)
    last = attempts[-1]
    outcome.applied_migrations = [name for one in attempts for name in one.applied]
    outcome.pending_migrations = [last.running] if outcome.error and last.running else last.pending
    return outcome


def _run(migrate: Migrate, target: DatabaseMatch) -> Attempt:
    attempt = Attempt()
    try:
        migrate(target, attempt)
    except (Exception, SystemExit) as error:  # noqa: BLE001 - the report has it
        attempt.error = type(error).__name__, str(error)
        attempt.cause = raylite_cause(error)
    return attempt


def raylite_cause(error: BaseException | None) -> Error | None:
    """Return the raylite error that a framework's exception wraps, if there is one."""
    while error is not None and not isinstance(error, Error):
        error = error.__cause__
    return error


class _Worker:
    """A process that starts on first use, and again after a crash. A crash fails only its own database."""

    def __init__(self, migrate: Migrate, data_dir: str, *, starts_here: bool) -> None:
        """With `starts_here`, use the calling process until a database needs a new one."""
        self._migrate = migrate
        self._data_dir = data_dir
        self._is_here = starts_here
        self._is_stopped = False
        self._process: Any = None

    def run(self, target: DatabaseMatch) -> Attempt:
        """Migrate a database. Its queries and transactions have time limits, but the migration's own code has none."""
        attempt = _run(self._migrate, target) if self._is_here else self._run_in_process(target)
        if attempt.needs_new_process and not self._is_stopped:
            self._is_here = False
            self._kill()
            applied, attempt = attempt.applied, self._run_in_process(target)
            attempt.applied[:0] = applied
        return attempt

    def _run_in_process(self, target: DatabaseMatch) -> Attempt:
        messages: list[object] = [target]
        if self._process is None:
            messages.insert(0, (self._data_dir, cloudpickle.dumps(self._migrate)))
            command = [sys.executable, "-c", _WORKER_PROGRAM, *sys.path]
            self._process = subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE)
        process = self._process
        try:
            for message in messages:
                _send(process.stdin, message)
            attempt: Attempt = pickle.load(process.stdout)
        except (EOFError, OSError, ValueError, pickle.UnpicklingError):
            self._kill()
            return Attempt(
                error=("ChildProcessError", f"the worker process ended with status {process.returncode}")
            )
        return attempt

    def stop(self) -> None:
        """Kill the process. The primary rolls back a migration that it was running."""
        self._is_stopped = True
        self._kill()

    def _kill(self) -> None:
        process, self._process = self._process, None
        if process is not None:
            with suppress(OSError), process:
                process.kill()


def _send(pipe: IO[bytes], message: object) -> None:
    pickle.dump(message, pipe)
    pipe.flush()


def serve() -> None:
    """Run a worker process, until its parent ends."""
    signal.signal(signal.SIGINT, signal.SIG_IGN)  # the parent decides
    requests, responses = os.fdopen(os.dup(0), "rb"), os.fdopen(os.dup(1), "wb")
    os.dup2(os.open(os.devnull, os.O_RDONLY), 0)
    os.dup2(2, 1)
    sys.stdout = sys.stderr  # a migration's own output
    data_dir, pickled = pickle.load(requests)
    if data_dir:
        join_system_of_unpickled_handle(data_dir)
    migrate: Any = cloudpickle.loads(pickled)
    targets = queue.SimpleQueue[DatabaseMatch]()  # the parent sends one at a time

    def receive() -> None:
        try:
            while True:
                targets.put(pickle.load(requests))
        finally:
            os._exit(1)

    threading.Thread(target=receive, daemon=True).start()
    while True:
        _send(responses, _run(migrate, targets.get()))
