"""Ray Serve's tasks in a database, in a process of its own that has a whole system."""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path

import pytest

PROGRAM = """
import asyncio, threading, time
import raylite
from ray.serve.schema import TaskProcessorConfig
from raylite.protocol.errors import OutcomeUnknown
from raylite.client.sync import Statement
from raylite.integrations.serve import task_queue
from raylite.serve import TaskQueue

raylite.local()
task_queue._TASK_LEASE_SECONDS = 0.5
config = TaskProcessorConfig(
    queue_name="sums", adapter="raylite.serve.TaskQueue", adapter_config={"database": "jobs"}, max_retries=1,
    failed_task_queue_name="failed", unprocessable_task_queue_name="unknown",
)

def queue(places=1):
    made = TaskQueue(config)
    made.initialize(places)
    return made

attempts, let_go, let_vanish, let_charge = [], threading.Event(), threading.Event(), threading.Event()

def add(a, b=1):
    return a + b

async def later(a):
    return {"a": a}

def fail():
    attempts.append("fail")
    raise ValueError("no")

def stall():
    attempts.append("stall")
    if attempts.count("stall") == 1:
        let_go.wait(20)
        return "too late"
    return "in time"

class Mute(Exception):
    def __str__(self):
        raise ValueError

def be_mute():
    raise Mute

async def give_up():
    asyncio.current_task().cancel()
    await asyncio.sleep(1)

def make_much():
    attempts.append("much")
    return "x" * 70_000_000

def vanish():  # its process ends each time: nobody says what came of it
    attempts.append("vanish")
    let_vanish.wait(20)

def charge():
    let_charge.wait(20)
    raise ValueError("no")

def wait(task, *states):
    until = time.monotonic() + 30
    while (found := asking.get_task_status_sync(task)).status not in states:
        assert time.monotonic() < until, found
        time.sleep(0.02)
    return found

asking, one, other = queue(), queue(2), queue(1)
for function in (add, later, fail, stall, give_up, be_mute, make_much, vanish, charge):
    name = function.__name__
    one.register_task_handle(function, name)
    other.register_task_handle(function, name)
sums = [asking.enqueue_task_sync("add", [number], {"b": 2}).id for number in range(30)]
failing, unknown = asking.enqueue_task_sync("fail").id, asking.enqueue_task_sync("nobody knows").id
never = asking.enqueue_task_sync("add", [1], delay=60).id
asking.cancel_task_sync(never)
one.start_consumer()
assert [wait(task, "SUCCESS").result for task in sums] == [number + 2 for number in range(30)]
assert wait(asking.enqueue_task_sync("later", ["x"]).id, "SUCCESS").result == {"a": "x"}
assert wait(failing, "FAILURE").result == "ValueError: no"
assert attempts == ["fail", "fail"], "once more than max_retries"
assert wait(unknown, "FAILURE").result.startswith("KeyError")
assert wait(never, "REVOKED").result is None
others = "SELECT queue, name FROM serve_tasks WHERE queue != 'sums' ORDER BY queue"
moved = raylite.connect("jobs").prepare(others).raw()
assert moved == [["failed", "fail"], ["unknown", "nobody knows"]], moved

one._renew_lease = lambda task, ended: None  # as if its process had ended
stalled = asking.enqueue_task_sync("stall").id
wait(stalled, "STARTED")
one.stop_consumer(0)
other.start_consumer()
assert wait(stalled, "SUCCESS").result == "in time"
let_go.set()
time.sleep(0.3)
assert asking.get_task_status_sync(stalled).result == "in time", "what the first attempt says counts no more"
assert wait(asking.enqueue_task_sync("give_up").id, "FAILURE").result == "asyncio.exceptions.CancelledError"
assert "LimitExceeded" in wait(asking.enqueue_task_sync("make_much").id, "FAILURE").result
assert attempts.count("much") == 2
assert "Mute" in wait(asking.enqueue_task_sync("be_mute").id, "FAILURE").result
charged = asking.enqueue_task_sync("charge").id
wait(charged, "STARTED")
asking.cancel_task_sync(charged)
let_charge.set()
other.stop_consumer()
assert asking.get_task_status_sync(charged).status == "REVOKED", "it is not begun once more"

lost = queue()
lost.register_task_handle(add)
first, losses = Statement.first, []

def lose(statement, *names, **options):  # the answer to who takes a task, as often as it may be tried
    found = first(statement, *names, **options)
    if found and "RETURNING" in statement.sql and len(losses) < 2:
        losses.append(found["id"])
        raise OutcomeUnknown("jobs", "the connection broke")
    return found

Statement.first = lose
lost.start_consumer()
assert wait(asking.enqueue_task_sync("add", [1], {"b": 1}).id, "SUCCESS", "FAILURE").result == 2
assert wait(asking.enqueue_task_sync("add", [1], {"b": 2}).id, "SUCCESS", "FAILURE").result == 3
assert len(set(losses)) == 2, "each was done by who had taken it"
lost.stop_consumer()
Statement.first = first

many = queue(3)
many.register_task_handle(vanish)
many._renew_lease = lambda task, ended: None
many.start_consumer()
assert wait(asking.enqueue_task_sync("vanish").id, "FAILURE").result.startswith("RuntimeError: the worker")
let_vanish.set()
many.stop_consumer()
assert attempts.count("vanish") == 2
assert asking.get_metrics_sync() == {"SUCCESS": 35, "FAILURE": 5, "REVOKED": 2}, "it was done after all"
failed = "SELECT name, json_extract(args, '$[0][1]') AS why FROM serve_tasks WHERE queue = 'failed' ORDER BY rowid"
told = raylite.connect("jobs").prepare(failed).raw()
names = [name for name, _ in told]
assert names == ["fail", "give_up", "make_much", "be_mute", "vanish"], told
assert told[0][1] == "ValueError: no"
print("done")
"""
ONE_TASK = """
import time
import raylite
from ray.serve.schema import TaskProcessorConfig
from raylite.serve import TaskQueue

raylite.local()
queue = TaskQueue(TaskProcessorConfig(queue_name="sums", adapter=TaskQueue, adapter_config={"database": "jobs"}))
queue.initialize(1)
queue.register_task_handle(lambda a, b: a + b, "add")
task = queue.enqueue_task_sync("add", [1], {"b": 2})
queue.start_consumer()
while (task := queue.get_task_status_sync(task.id)).status not in ("SUCCESS", "FAILURE"):
    time.sleep(0.02)
queue.stop_consumer()
print(task.status, task.result)
"""


def test_task_runs_and_stores_its_result():
    assert subprocess.check_output([sys.executable, "-P", "-c", ONE_TASK], timeout=100) == b"SUCCESS 3\n"


@pytest.mark.slow
def test_tasks_run_again_until_they_have_ended_well_and_none_is_lost(tmp_path: Path) -> None:
    program = tmp_path / "program.py"
    program.write_text(PROGRAM)
    done = subprocess.run([sys.executable, program], capture_output=True, text=True, timeout=100, check=False)
    assert done.stdout.strip().endswith("done"), done.stdout + done.stderr
