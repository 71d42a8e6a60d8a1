"""Ends a simulation in which one event never returns. A limit on the number of events cannot see such a loop."""

import signal
import traceback
from contextlib import contextmanager

EVENT_CPU_SECONDS = 30.0
"""CPU time, so that a busy machine fails no run."""


class EndlessEvent(BaseException):
    """The message has the stack of the code that was looping."""


def _raise(error):
    raise error


@contextmanager
def watching(count_events, on_stall=_raise):
    """Call `on_stall` with an `EndlessEvent` if the count stands still for `EVENT_CPU_SECONDS`."""
    seen = None

    def check(_, frame):
        nonlocal seen
        if seen == count_events():
            stack = "".join(traceback.format_stack(frame, 8))
            on_stall(EndlessEvent(f"\n{stack}One event has used over {EVENT_CPU_SECONDS:g} s of CPU time."))
        seen = count_events()

    before = signal.signal(signal.SIGPROF, check)
    signal.setitimer(signal.ITIMER_PROF, EVENT_CPU_SECONDS, EVENT_CPU_SECONDS)
    try:
        yield
    finally:
        signal.setitimer(signal.ITIMER_PROF, 0)
        signal.signal(signal.SIGPROF, before)
