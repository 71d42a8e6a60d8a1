"""A durable task queue for Ray Serve's asynchronous inference, stored in a database instead of a broker.

A task is one row. A worker claims it with a lease that lasts until `due`, and renews the lease while it works. If the
worker's process exits, another worker claims the task. Attempts are numbered, and only the latest one can record its
outcome, except that a success of any attempt counts. All times come from the clock of the database's primary.
"""

from __future__ import annotations

import asyncio
import contextlib
import json
import logging
import threading
import time
import traceback
import uuid
from collections.abc import Callable
from typing import Any, Final

from ray.serve.schema import TaskProcessorAdapter, TaskProcessorConfig, TaskResult

from raylite.client import connecting
from raylite.client.sync import Database
from raylite.protocol.errors import Error, Invalid, OutcomeNotKept, OutcomeUnknown, Unavailable
from raylite.protocol.query import RayliteGeneratedSql

_LOGGER: Final = logging.getLogger("ray.serve")
_POLL_INTERVAL_RANGE_SECONDS: Final = (0.05, 0.5)
"""The shortest and the longest interval between polls for a task. The interval grows while the queue is empty."""
_TASK_LEASE_SECONDS: Final = 30.0
"""How long a worker's claim on a task lasts unless the worker renews it."""
_MAX_TASK_RETRY_DELAY_SECONDS: Final = 60.0
"""The maximum delay before a failed task is retried."""
_FINISHED_TASK_RETENTION_SECONDS: Final = 24 * 3600.0
"""How long the result of a finished task is kept."""
_TASK_PURGE_INTERVAL_SECONDS: Final = 600.0
"""The interval between deletions of expired results."""
_SCHEMA_SQL: Final = """
CREATE TABLE IF NOT EXISTS serve_tasks (
  id TEXT PRIMARY KEY, queue TEXT NOT NULL, name TEXT NOT NULL, args TEXT NOT NULL, status TEXT NOT NULL,
  attempts INTEGER NOT NULL DEFAULT 0, due REAL NOT NULL, created REAL NOT NULL, result TEXT
) STRICT;
CREATE INDEX IF NOT EXISTS serve_tasks_due ON serve_tasks (queue, due) WHERE status IN ('PENDING', 'STARTED', 'RETRY');
CREATE INDEX IF NOT EXISTS serve_tasks_over ON serve_tasks (due) WHERE status NOT IN ('PENDING', 'STARTED', 'RETRY');
"""
_UNIX_NOW_SQL: Final = "unixepoch('subsec')"
_NEXT_DUE_TASK_SQL: Final = f"""
SELECT id FROM serve_tasks
WHERE queue = ? AND status IN ('PENDING', 'STARTED', 'RETRY') AND due <= {_UNIX_NOW_SQL} ORDER BY due LIMIT 1
"""


class TaskQueue(TaskProcessorAdapter):
    """A task queue for Ray Serve's asynchronous inference that stores tasks in a raylite database instead of a broker.

    Select the queue with `adapter="raylite.serve.TaskQueue"` in Ray Serve's `TaskProcessorConfig`, and name the
    database in `adapter_config`. Task arguments and results must be JSON-serializable. Handlers may be coroutine
    functions.

    A failed task is retried up to `max_retries` times, so a handler can run more than once for the same task. If a
    worker dies, its attempt counts as a failure, and the task becomes available to other workers within 30 seconds.

    Args:
        config: Ray Serve's configuration for the task processor.

    Example:
        ```python
        from ray.serve.schema import TaskProcessorConfig
        from ray.serve.task_consumer import instantiate_adapter_from_config

        config = TaskProcessorConfig(
            queue_name="images", adapter="raylite.serve.TaskQueue", adapter_config={"database": "jobs"}
        )
        queue = instantiate_adapter_from_config(config)
        task = queue.enqueue_task_sync("resize", ["cat.png", 800])
        assert queue.get_task_status_sync(task.id).status == "PENDING"
        ```
    """

    def __init__(self, config: TaskProcessorConfig) -> None:
        super().__init__()  # type: ignore[no-untyped-call]  # Ray's
        self._config = config
        self._handlers_by_task_name = dict[str, Callable[..., Any]]()
        self._worker_threads: list[threading.Thread] = []
        # Each set of workers has its own event, so stopped workers stay stopped.
        self._stop_event = threading.Event()

    def initialize(self, consumer_concurrency: int = 1) -> None:
        """Connect to the database, and create the database and its task table if necessary.

        Ray Serve calls this method.

        Args:
            consumer_concurrency: The number of tasks that this consumer runs at the same time.
        """
        self._concurrency = consumer_concurrency
        self._database: Database = connecting.connect(self._config.adapter_config["database"], create=True)
        self._database.exec(_SCHEMA_SQL)

    def register_task_handle(self, func: Callable[..., Any], name: str | None = None) -> None:
        """Register the function that handles tasks with a given name.

        Ray Serve calls this method for each `@task_handler`.

        Args:
            func: The function or coroutine function that runs the tasks.
            name: The task name. The default is the function's name.
        """
        self._handlers_by_task_name[name or func.__name__] = func

    # Producers

    def enqueue_task_sync(
        self, task_name: str, args: Any = None, kwargs: Any = None, **options: Any
    ) -> TaskResult:
        """Add a task to the queue. The task is committed to the database before the call returns.

        Args:
            task_name: The name under which the task's handler is registered.
            args: The positional arguments for the handler.
            kwargs: The keyword arguments for the handler.
            **options: The only option is `delay`, the number of seconds to wait before the task may start.

        Returns:
            A `TaskResult` with the task's id and the status `PENDING`.

        Raises:
            TypeError: An option is unknown, or an argument is not JSON-serializable.
            raylite.OutcomeUnknown: After three attempts, the task may or may not have been added.
        """
        delay = float(options.pop("delay", 0.0))
        if options:
            raise TypeError(
                f"unsupported task options: {', '.join(options)}. The only option is delay. The task was not enqueued."
            )
        return self._insert_task(task_name, [list(args or ()), dict(kwargs or {})], delay)

    def _insert_task(self, name: str, args: object, delay: float) -> TaskResult:
        task_id = str(uuid.uuid4())
        add = "INSERT INTO serve_tasks (id, queue, name, args, status, due, created)"
        values = (
            f"VALUES (?, ?, ?, ?, 'PENDING', {_UNIX_NOW_SQL} + ?, {_UNIX_NOW_SQL}) ON CONFLICT DO NOTHING"
        )
        task = (task_id, self._config.queue_name, name, json.dumps(args), delay)
        insert = self._database.prepare(f"{add} {values}").bind(*task)
        for is_last in (False, False, True):  # the task's id makes the insert idempotent
            try:
                insert.run()
                break
            except OutcomeUnknown:
                if is_last:
                    raise
        return TaskResult(id=task_id, status="PENDING", created_at=time.time(), result=None)

    def get_task_status_sync(self, task_id: str) -> TaskResult:
        """Return the status and result of a task.

        Args:
            task_id: The id that `enqueue_task_sync` returned.

        Returns:
            A `TaskResult` whose status is `PENDING`, `STARTED`, `RETRY`, `SUCCESS`, `FAILURE` or `REVOKED`. Its
            `result` is the handler's return value for `SUCCESS`, and the error message for `RETRY` and `FAILURE`.

        Raises:
            KeyError: The task does not exist. A finished task is deleted after one day.
        """
        find = self._database.prepare(
            RayliteGeneratedSql("SELECT status, created, result FROM serve_tasks WHERE id = ?")
        )
        found = find.bind(task_id).first()
        if found is None:
            raise KeyError(f"task {task_id} does not exist (finished tasks are deleted after one day)")
        is_over = found["result"] is not None and found["status"] != "STARTED"
        result = json.loads(str(found["result"])) if is_over else None
        created = float(str(found["created"]))
        return TaskResult(id=task_id, status=str(found["status"]), created_at=created, result=result)

    def cancel_task_sync(self, task_id: str) -> None:
        """Cancel an unfinished task, so that no further attempt starts.

        A running attempt is not interrupted, but its result is discarded.

        Args:
            task_id: The id that `enqueue_task_sync` returned.
        """
        cancel = (
            f"UPDATE serve_tasks SET status = 'REVOKED', result = NULL, due = {_UNIX_NOW_SQL} WHERE id = ?"
        )
        self._database.prepare(f"{cancel} AND status IN ('PENDING', 'STARTED', 'RETRY')").bind(task_id).run()

    def get_metrics_sync(self) -> dict[str, Any]:
        """Return a dict that maps each task status to the number of tasks in this queue that have the status."""
        count = "SELECT status, count(*) AS tasks FROM serve_tasks WHERE queue = ? GROUP BY status"
        found = self._database.prepare(RayliteGeneratedSql(count)).bind(self._config.queue_name).all().results
        return {str(one["status"]): one["tasks"] for one in found}

    def health_check_sync(self) -> list[dict[str, Any]]:
        """Check that the database responds to a query.

        Returns:
            A list that contains one dict. The dict maps the database's name to a dict whose `ok` key has the value
            `"pong"`.

        Raises:
            raylite.Error: The query failed.
        """
        self._database.prepare("SELECT 1").all()
        return [{self._database.name: {"ok": "pong"}}]

    async def enqueue_task_async(
        self, task_name: str, args: Any = None, kwargs: Any = None, **options: Any
    ) -> TaskResult:
        """Add a task to the queue without blocking the event loop. See `TaskQueue.enqueue_task_sync`."""
        return await asyncio.to_thread(self.enqueue_task_sync, task_name, args, kwargs, **options)

    async def get_task_status_async(self, task_id: str) -> TaskResult:
        """Return a task's status without blocking the event loop. See `TaskQueue.get_task_status_sync`."""
        return await asyncio.to_thread(self.get_task_status_sync, task_id)

    async def cancel_task_async(self, task_id: str) -> None:
        """Cancel a task without blocking the event loop. See `TaskQueue.cancel_task_sync`."""
        await asyncio.to_thread(self.cancel_task_sync, task_id)

    async def get_metrics_async(self) -> dict[str, Any]:
        """Count the tasks by status without blocking the event loop. See `TaskQueue.get_metrics_sync`."""
        return await asyncio.to_thread(self.get_metrics_sync)

    async def health_check_async(self) -> list[dict[str, Any]]:
        """Check that the database responds, without blocking the event loop. See `TaskQueue.health_check_sync`."""
        return await asyncio.to_thread(self.health_check_sync)

    # Consumers

    def start_consumer(self, **_: Any) -> None:
        """Start the worker threads that run tasks. Ray Serve calls this method. Keyword arguments are ignored."""
        if self._worker_threads:
            return
        self._stop_event = threading.Event()
        for _number in range(self._concurrency):
            work = threading.Thread(
                target=self._run_worker_loop, args=(self._stop_event,), name="task queue", daemon=True
            )
            self._worker_threads.append(work)
            work.start()

    def stop_consumer(self, timeout: float = 10.0) -> None:
        """Stop taking new tasks, and wait for the running tasks to finish.

        Args:
            timeout: The maximum time to wait, in seconds. If the process exits before a task finishes, another
                consumer retries the task.
        """
        self._stop_event.set()
        until = time.monotonic() + timeout
        while self._worker_threads:
            self._worker_threads.pop().join(max(0.0, until - time.monotonic()))

    def _run_worker_loop(self, stopping: threading.Event) -> None:
        poll_session = self._database.with_session()
        pause = _POLL_INTERVAL_RANGE_SECONDS[0]
        cleaned_at = -_TASK_PURGE_INTERVAL_SECONDS
        while not stopping.wait(pause):
            try:
                if time.monotonic() - cleaned_at > _TASK_PURGE_INTERVAL_SECONDS:
                    cleaned_at = time.monotonic()
                    self._delete_expired_tasks()
                # Poll the nearest replica, so that idle workers put no load on the primary.
                is_due = (
                    poll_session.prepare(_NEXT_DUE_TASK_SQL).bind(self._config.queue_name).first() is not None
                )
                pause = (
                    0.0
                    if is_due and self._run_next_task()
                    else min(2 * pause + _POLL_INTERVAL_RANGE_SECONDS[0], _POLL_INTERVAL_RANGE_SECONDS[1])
                )
            except Exception:  # usually the database is unavailable, and its tasks wait
                _LOGGER.exception(
                    "Failed to process the task queue in database %s. Retrying.", self._database.name
                )
                pause = _POLL_INTERVAL_RANGE_SECONDS[1]

    def _run_next_task(self) -> bool:
        """Claim and run one task. Return whether a task was due."""
        take = f"""
            UPDATE serve_tasks SET status = 'STARTED', attempts = attempts + 1, due = {_UNIX_NOW_SQL} + ?, result = ?
            WHERE id = ({_NEXT_DUE_TASK_SQL}) RETURNING id, name, args, attempts
        """
        mine = json.dumps(uuid.uuid4().hex)
        try:
            task = (
                self._database.prepare(RayliteGeneratedSql(take))
                .bind(_TASK_LEASE_SECONDS, mine, self._config.queue_name)
                .first()
            )
        except (OutcomeUnknown, OutcomeNotKept):
            task = self._find_task_after_lost_claim_reply(mine)
        if task is None:
            return False
        if int(str(task["attempts"])) > self._max_attempts:
            self._record_failure(
                task, RuntimeError("the worker that ran the last attempt exited or stopped responding")
            )
            return True
        ended = threading.Event()
        holder = threading.Thread(target=self._renew_lease, args=(task, ended), daemon=True)
        holder.start()
        try:
            args, kwargs = json.loads(str(task["args"]))
            handler = self._handlers_by_task_name[str(task["name"])]
            result = handler(*args, **kwargs)
            text = json.dumps(asyncio.run(result) if asyncio.iscoroutine(result) else result)
        except BaseException as error:
            _LOGGER.exception("Task %s failed on attempt %s.", task["name"], task["attempts"])
            self._record_failure(task, error)
        else:
            self._record_success(task, text)
        finally:
            ended.set()
        return True

    def _find_task_after_lost_claim_reply(self, mine: str) -> dict[str, Any] | None:
        """Return the task, if any, that this worker claimed with a write whose response was lost.

        Without this check, the claimed task would not run until its lease expires.
        """
        find = f"""
            UPDATE serve_tasks SET due = {_UNIX_NOW_SQL} + ? WHERE queue = ? AND status = 'STARTED' AND result = ?
        """
        tell = "SELECT id, name, args, attempts FROM serve_tasks WHERE queue = ? AND status = 'STARTED' AND result = ?"
        of = (self._config.queue_name, mine)
        while not self._stop_event.wait(_POLL_INTERVAL_RANGE_SECONDS[1]):
            with contextlib.suppress(Unavailable, OutcomeUnknown):
                self._database.prepare(find).bind(_TASK_LEASE_SECONDS, *of).run()
                return self._database.prepare(RayliteGeneratedSql(tell)).bind(*of).first()
        return None

    def _renew_lease(self, task: dict[str, Any], ended: threading.Event) -> None:
        """Renew the task's lease until the attempt ends, so that no other worker claims the task."""
        pause = _TASK_LEASE_SECONDS / 3
        while not ended.wait(pause):
            try:
                self._store_task_attempt_status(task, "STARTED", None, _TASK_LEASE_SECONDS)
                pause = _TASK_LEASE_SECONDS / 3
            except Error:
                pause = _POLL_INTERVAL_RANGE_SECONDS[1]
                _LOGGER.exception(
                    "Failed to renew the claim on task %s. Another worker may run the task again.", task["id"]
                )

    def _record_success(self, task: dict[str, Any], result: str) -> None:
        """Store the result of a successful attempt, and retry while the database is unavailable.

        The success counts even if a later attempt has begun.
        """
        while True:
            try:
                self._store_task_attempt_status(task, "SUCCESS", result)
            except Invalid as error:  # the result is too large
                self._record_failure(task, error)
            except Error:
                _LOGGER.exception("Failed to store the result of task %s. Retrying.", task["id"])
                if not self._stop_event.wait(_POLL_INTERVAL_RANGE_SECONDS[1]):
                    continue
            return

    @property
    def _max_attempts(self) -> int:
        return 1 + (self._config.max_retries or 0)

    def _record_failure(self, task: dict[str, Any], error: BaseException) -> None:
        text = "".join(traceback.format_exception_only(error)).strip()  # works even if `str(error)` raises
        is_unknown = task["name"] not in self._handlers_by_task_name
        config = self._config
        if not is_unknown and task["attempts"] < self._max_attempts:
            seconds = min(2.0 ** (task["attempts"] - 1), _MAX_TASK_RETRY_DELAY_SECONDS)
            self._store_task_attempt_status(task, "RETRY", json.dumps(text), seconds)
            return
        queue = config.unprocessable_task_queue_name if is_unknown else config.failed_task_queue_name
        try:
            self._store_task_attempt_status(task, "FAILURE", json.dumps(text), queue=queue or "")
        except Invalid:  # the task for the other queue, which includes the error, is too large
            self._store_task_attempt_status(task, "FAILURE", json.dumps(text))

    def _store_task_attempt_status(
        self, task: dict[str, Any], status: str, result: str | None, seconds: float = 0.0, queue: str = ""
    ) -> None:
        """Store the status and result of one attempt to run a task, and set its due time `seconds` from now.

        A success is stored unless the task has already succeeded or was cancelled. Any other status is stored
        only if this attempt is still the running one. If `queue` names a dead-letter queue, also add a task
        to it with this task's id, result and arguments.
        """
        mine = "WHERE id = ? AND attempts = ? AND status = 'STARTED'"
        if status == "SUCCESS":
            mine = "WHERE id = ? AND attempts >= ? AND status NOT IN ('SUCCESS', 'REVOKED')"
        note = f"UPDATE serve_tasks SET status = ?, result = ?, due = {_UNIX_NOW_SQL} + ? {mine}"
        of = (task["id"], task["attempts"])
        ended = self._database.prepare(note).bind(status, result, seconds, *of)
        if not queue:
            ended.run()
            return
        tell = f"""
            INSERT INTO serve_tasks (id, queue, name, args, status, due, created)
            SELECT ?, ?, name, json_array(json_array(id, json(?), args), json_object()), 'PENDING',
            {_UNIX_NOW_SQL}, {_UNIX_NOW_SQL}
            FROM serve_tasks {mine}
        """
        told = self._database.prepare(tell).bind(str(uuid.uuid4()), queue, result, *of)
        self._database.batch([told, ended])

    def _delete_expired_tasks(self) -> None:
        """Delete the finished tasks whose results have expired."""
        old = f"status NOT IN ('PENDING', 'STARTED', 'RETRY') AND due < {_UNIX_NOW_SQL} - ?"
        self._database.prepare(f"DELETE FROM serve_tasks WHERE {old}").bind(
            _FINISHED_TASK_RETENTION_SECONDS
        ).run()
