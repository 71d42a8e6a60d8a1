"""`call` on Ray: over both transports, in dedicated and hosted primaries, and with real processes dying."""

from __future__ import annotations

import asyncio
import os
import re
import signal
import time
from concurrent.futures import ThreadPoolExecutor

import psutil
import pytest
import ray

import raylite


def increment(tx):
    n = tx.prepare("SELECT count(*) AS n FROM t").first("n") + 1
    tx.execute("INSERT INTO t VALUES (0, ?)", (n,))
    return n


def loop_for_ever():
    while True:
        pass


def eat_memory():
    eaten = []
    while True:
        eaten.append(b"x" * (32 << 20))


@pytest.fixture(params=["dedicated", "shared"])
def placed(system, request):
    name = f"calls-{request.param}"
    database = raylite.connect(name, create=True, placement=request.param)
    database.exec("CREATE TABLE t (client INTEGER, n INTEGER)")
    yield database
    raylite.delete_database(name)


def test_harmful_functions_leave_the_same_primary(placed):
    harms = [
        (loop_for_ever, 2, raylite.LimitExceeded, "run time"),
        (lambda: re.match(r"(a+)+$", "a" * 64 + "b"), 2, raylite.LimitExceeded, "run time"),
        (lambda: os._exit(3), 30, raylite.FunctionError, "exit status 3"),
        (eat_memory, 30, raylite.LimitExceeded, "memory"),
        (lambda: bytearray(1 << 40), 30, raylite.LimitExceeded, "memory"),
        (lambda: 1 / 0, 30, ZeroDivisionError, "division"),
        (lambda: raylite.connect("calls-shared"), 30, raylite.NotAllowed, "would wait for itself"),
    ]
    before = placed.info().actors[0]
    for number, (harm, seconds, error, message) in enumerate(harms, 1):
        assert placed.call(increment) == number
        with pytest.raises(error, match=message):
            placed.call(lambda tx, harm=harm: (increment(tx), harm()), timeout=seconds)
    after = placed.info().actors[0]
    assert (after.pid, after.epoch, placed.call(increment)) == (before.pid, before.epoch, len(harms) + 1)


def test_calls_travel_as_ray_calls_too(placed, monkeypatch):
    async def main():
        database = await raylite.connect_async(placed.name)
        assert not (await database._executor.router.get_or_attach_runtime()).uses_direct_connections
        assert sorted(await asyncio.gather(*(database.call(increment) for _ in range(20)))) == [*range(1, 21)]
        with pytest.raises(ZeroDivisionError):
            await database.with_session().call(lambda tx: increment(tx) / 0)
        with pytest.raises(raylite.LimitExceeded, match="run time"):
            await database.call(lambda tx: loop_for_ever(), timeout=3)

    monkeypatch.setenv("RAYLITE_CALLS", "ray")
    asyncio.run(main())


def test_task_can_call(database):
    @ray.remote(num_cpus=0)
    def task(handle):
        return handle.call(lambda tx: tx.execute("INSERT INTO t VALUES (1, 1)").meta.changes)

    assert ray.get(task.remote(database), timeout=60) == 1


def test_increments_return_one_to_n_while_primaries_and_their_processes_die(database):
    children, is_done = [], False

    def increments():
        found = []
        while not is_done:
            found.append(database.call(increment, timeout=60))
        return found

    with ThreadPoolExecutor(8) as pool:
        callers = [pool.submit(increments) for _ in range(8)]
        try:
            for _ in range(3):
                child, primary = database.call(lambda tx: (os.getpid(), os.getppid()), timeout=60)
                children.append(psutil.Process(child))
                time.sleep(1)
                os.kill(primary, signal.SIGKILL)
        finally:
            is_done = True
        returned = sorted(n for caller in callers for n in caller.result())
    assert returned == [*range(1, len(database.execute("SELECT * FROM t")) + 1)]
    _, alive = psutil.wait_procs(children, timeout=5)
    assert all(one.status() == psutil.STATUS_ZOMBIE for one in alive)
