"""Simulated processes for functions. The real `FunctionRunner` runs on a simulated thread, behind a pipe in memory."""

from __future__ import annotations

import pickle
import signal
from collections import Counter

from raylite.actors.features.calls.protocol import TO_PROCESS_CODEC, ProcessReadyMessage
from raylite.client.function_process.runner import FunctionRunner
from raylite.runtime.platform import machine
from raylite.runtime.platform.child import PIPE_POLL_SECONDS, MessageChannel

START_SECONDS = 0.3
started: list[SimulatedChild] = []
"""Every process of this simulation."""
runs: Counter[tuple] = Counter()
"""How often a function was started with these arguments."""


def lateness(is_idle: bool) -> float:
    """Return how long a process stays off the CPU after a message has arrived. Tests replace this function.

    `is_idle` tells whether the process was waiting for a call, rather than for the response to a query.
    """
    return 0.0


class SimulatedChild:
    """See `raylite.actors.features.calls.process.Child`. It is paused and killed with the process that started it."""

    def __init__(self, config):
        self.status, self.is_idle = None, True
        self.memory_bytes = 50 << 20
        self._changed = machine.current_machine.new_condition()
        self._to_child, self._to_parent = bytearray(), bytearray()
        machine.current_machine.start_thread(lambda: self._main(config), "function process")
        started.append(self)

    def send(self, data):
        if self.status is not None:
            raise BrokenPipeError
        return self._put(self._to_child, data)

    def receive(self, size):
        self._changed.wait_for(lambda: self._to_parent or self.status is not None, PIPE_POLL_SECONDS)
        if self.status is not None and not self._to_parent:
            raise EOFError
        return _take(self._to_parent, size)

    def is_alive(self):
        return self.status is None

    def resident_bytes(self):
        return self.memory_bytes

    def kill(self):
        self.status = -signal.SIGKILL
        self._changed.notify()
        return self.status

    def _put(self, buffer, data):
        buffer += data
        self._changed.notify()
        return len(data)

    def _main(self, config):
        machine.current_machine.sleep(START_SECONDS * machine.current_machine.random())
        channel = MessageChannel(_Inside(self), TO_PROCESS_CODEC)
        runner = FunctionRunner(channel, config)
        channel.send(ProcessReadyMessage())

        def run(invoke):
            runs[pickle.loads(invoke.pickled_arguments)] += 1
            self.is_idle = False
            finished = runner.run(invoke)
            self.is_idle = True
            return finished

        runner.serve_calls_from_primary(run)


class _Inside:
    """The child's end of the pipe. A killed child blocks here for ever."""

    def __init__(self, child):
        self._child = child

    def send(self, data):
        child = self._child
        child._changed.wait_for(child.is_alive)
        return child._put(child._to_parent, data)

    def receive(self, size):
        child = self._child
        child._changed.wait_for(lambda: child._to_child and child.is_alive())
        if seconds := lateness(child.is_idle):
            machine.current_machine.sleep(seconds)
            child._changed.wait_for(child.is_alive)
        return _take(child._to_child, size)


def _take(buffer, size):
    data = bytes(buffer[:size])
    del buffer[:size]
    return data
