"""Requests that run in advance stop when nobody needs them."""

import threading

from raylite.actors.cold.read_ahead import map_with_read_ahead
from raylite.protocol.errors import Unreachable
from raylite.runtime.platform import machine


def test_job_is_not_retried_after_its_caller_has_left(monkeypatch):
    left, calls, threads = threading.Event(), [], []

    class Waiting(machine.Machine):
        def sleep(self, seconds):
            left.wait(30)

        def start_thread(self, work, name):
            threads.append(super().start_thread(work, name))

    def job(item):
        calls.append(item)
        if item:
            raise Unreachable("the bucket", "it is down")

    monkeypatch.setattr(machine, "current_machine", Waiting())
    for _ in map_with_read_ahead(job, range(3)):
        break
    left.set()
    for thread in threads:
        thread.join(30)
    assert sorted(calls) == [0, 1, 2]
