"""Run a query within a host's memory budgets, and run it again if a neighbour took the memory."""

from __future__ import annotations

import math
from typing import Final

from raylite.actors.platform.machine import boottime
from raylite.actors.scheduler.memory import ATTEMPTS, HostMemory
from raylite.actors.sqlite.batching import BatchSink
from raylite.actors.sqlite.engine import Engine
from raylite.actors.sqlite.errors import is_out_of_memory
from raylite.actors.sqlite.execution import Execution
from raylite.policies.errors import Error, TransactionLost
from raylite.policies.query import Query

_NEIGHBOUR_TOOK_MEMORY: Final = "other queries in the database's host had used up SQLite's memory"


def execute_metered(
    engine: Engine,
    memory: HostMemory,
    query: Query,
    seconds: float,
    refusal: Error | None = None,
    patience: float = math.inf,
    sink: BatchSink | None = None,
) -> Execution:
    """Run a query as `Engine.execute` does. A query that began a commit or opened a cursor never runs again."""
    ends_at, attempts = boottime() + seconds, 0
    while True:
        commits, attempts = engine.commits.begun, attempts + 1
        with engine.metered(memory) as meter:
            execution = engine.execute(query, ends_at - boottime(), refusal, patience, sink)
        if not is_out_of_memory(execution.error) or engine.commits.begun != commits:
            return execution
        if query.step > 0 and not engine.is_open:  # SQLite has rolled back the transaction
            if memory.is_held_by_others(meter):
                return Execution([], False, TransactionLost(query.database, _NEIGHBOUR_TOOK_MEMORY))
            return execution
        if sink is not None and sink.has_started:
            return execution
        if attempts == ATTEMPTS or not memory.should_retry(meter, ends_at - boottime()):
            return execution
        if query.transaction and not query.step:
            engine.roll_back()  # the first query begins the transaction again
