"""Tells the exception of a program's signal handler from an error of the code that the signal interrupted.

Python runs a handler on the main thread, in the middle of other code. The handler's exception can have any type. A
program that limits a call with `SIGALRM` usually raises `TimeoutError`, just as a socket does. Client code that handles
errors on the calling thread must therefore ask where they came from.
"""

from __future__ import annotations

import inspect
import signal
from itertools import pairwise
from traceback import walk_tb
from types import FrameType


def is_from_signal_handler(error: BaseException) -> bool:
    """Return whether a signal handler raised this exception.

    A handler's frame is recognized by its argument, which is the interrupted frame. A handler that has deleted that
    argument is recognized as long as it is installed.
    """
    frames = [frame for frame, _ in walk_tb(error.__traceback__)]
    if any(_has_argument(called, caller) for caller, called in pairwise(frames)):
        return True
    handlers = {getattr(signal.getsignal(number), "__code__", None) for number in signal.Signals}
    return any(frame.f_code in handlers for frame in frames[1:])


def reraise_if_from_signal_handler(error: BaseException) -> None:
    """Raise a caught exception again if a signal handler raised it, or raise its cause if a handler raised that."""
    for one in (error, error.__cause__):
        if one is not None and is_from_signal_handler(one):
            raise one


def _has_argument(frame: FrameType, value: object) -> bool:
    names, rest, _, values = inspect.getargvalues(frame)
    extra = values.get(rest or "")
    return any(one is value for one in (*map(values.get, names), *(extra if type(extra) is tuple else ())))
