"""A signal handler's exception reaches the caller wherever it arises, and the interrupted write applies once."""

import gc
import signal
import sys
from concurrent.futures import CancelledError
from contextlib import contextmanager
from functools import partial
from itertools import count

import pytest
from tests.support.http_server import local_gateway

import raylite
from raylite.client.moments import parse_time_us
from raylite.protocol.query import Mode, Query, Statement
from raylite.router.transport.blocking_pool import BlockingConnectionPool, BorrowedConnection
from raylite.runtime.platform.signals import is_from_signal_handler
from raylite.runtime.stream.codec import encode_wire_message

pytestmark = pytest.mark.filterwarnings("ignore:coroutine .* was never awaited", "ignore::ResourceWarning")

INSERT = "INSERT INTO t VALUES (?)"
names = count()


@pytest.fixture(scope="module")
def gateway():
    with local_gateway() as made:
        yield made


@pytest.fixture
def db(request, gateway):
    placement = "shared" if request.param == "url" else request.param
    made = raylite.connect(f"db-{next(names)}", create=True, placement=placement)
    made.exec("CREATE TABLE t (n)")
    if request.param == "url":
        return raylite.connect(f"{gateway[0]}/db/{made.name}", token=gateway[1]["admin"])
    return made


@contextmanager
def installed(handler):
    before = signal.signal(signal.SIGUSR1, handler)
    gc.disable()
    try:
        yield
    finally:
        sys.setprofile(None)
        gc.enable()
        signal.signal(signal.SIGUSR1, before)


def may_be_in_finalizer(frame):
    """Python reports an exception in a finalizer or a weak reference's callback, and continues."""
    while frame.f_code is not interrupt_at.__code__:
        if frame.f_code.co_name in ("__del__", "__call__", "_remove", "<genexpr>"):
            return True
        frame = frame.f_back
    return False


def interrupt_at(step, error, operation, only=()):
    """Deliver a signal at an operation's nth function call or return of a built-in. Return whether it had that many.

    `only` names the built-ins to count, in place of all.
    """
    steps, delivered = count(), []

    def handler(_, frame):
        delivered.append(str(frame.f_back))
        raise error

    def watch(frame, event, function):
        counts = event == "c_return" and function.__name__ in only if only else event in ("call", "c_return")
        if counts and not may_be_in_finalizer(frame) and next(steps) == step:
            signal.raise_signal(signal.SIGUSR1)

    with installed(handler):
        try:
            sys.setprofile(watch)
            operation()
            sys.setprofile(None)
        except BaseException as caught:
            if caught is not error:
                raise
            error.__traceback__ = (
                None  # releases a transaction that was interrupted before its block could end it
            )
            return True
    assert not delivered, f"the exception was lost in {delivered}"
    return False


def interrupt_every_step(db, run, kind):
    for step in count():
        # An interrupt can close the connection. The next run would then reconnect, and its steps would shift.
        run(db, -1 - step)
        if not interrupt_at(step, kind(), partial(run, db, step)):
            break
    gc.collect()
    assert step > 10
    assert db.execute("SELECT n FROM t GROUP BY n HAVING count(*) > 1").rows == []


def transact(db, number):
    with db.transaction() as tx:
        tx.execute(INSERT, [number])


OPERATIONS = {
    "write": lambda db, number: db.execute(INSERT, [number]),
    "read": lambda db, _: db.execute("SELECT 1"),
    "transaction": transact,
    "info": lambda db, _: db.info(),
}
CAUGHT_BY_THE_CLIENT = {
    "dedicated": (TimeoutError, ConnectionResetError, ValueError, RuntimeError, KeyboardInterrupt),
    "url": (TimeoutError, CancelledError, RuntimeError),
}


@pytest.mark.slow
@pytest.mark.parametrize("operation", OPERATIONS)
@pytest.mark.parametrize(
    ("db", "kind"),
    [(db, kind) for db, kinds in CAUGHT_BY_THE_CLIENT.items() for kind in kinds],
    indirect=["db"],
)
def test_exception_propagates_from_every_step(db, operation, kind):
    interrupt_every_step(db, OPERATIONS[operation], kind)


@pytest.mark.slow
@pytest.mark.parametrize("kind", CAUGHT_BY_THE_CLIENT["dedicated"])
@pytest.mark.parametrize("db", ["dedicated"], indirect=True)
def test_exception_propagates_from_every_step_of_connecting(db, kind, monkeypatch):
    monkeypatch.setattr(BlockingConnectionPool, "give_back", lambda _, connection: connection.shut_down())
    monkeypatch.setattr(
        BlockingConnectionPool, "borrow", lambda pool, lend=BorrowedConnection: lend(pool, None)
    )
    interrupt_every_step(db, OPERATIONS["write"], kind)


@pytest.mark.parametrize("kind", [ValueError, TypeError, OverflowError, TimeoutError])
@pytest.mark.parametrize(
    "convert",
    [
        partial(encode_wire_message, Query("shop", Mode.RUN, (Statement(INSERT, (1,)),), "", 1.0)),
        partial(parse_time_us, "2026-01-31T12:00:00Z"),
        partial(parse_time_us, "1769860800"),
    ],
    ids=["query", "date", "timestamp"],
)
def test_exception_is_not_taken_for_invalid_input(convert, kind):
    convert()
    assert next(step for step in count() if not interrupt_at(step, kind(), convert)) > 5


@pytest.mark.slow
@pytest.mark.parametrize("operation", ["write", "read", "transaction"])
@pytest.mark.parametrize("kind", [raylite.Unreachable, raylite.OutcomeUnknown, raylite.ParameterError])
@pytest.mark.parametrize("db", ["dedicated"], indirect=True)
def test_error_of_the_handlers_own_query_propagates_from_a_wait(db, operation, kind):
    run = OPERATIONS[operation]
    run(db, -1)
    for step in count():
        if not interrupt_at(step, kind("other", "it failed"), partial(run, db, step), ("recv", "sendall")):
            break
    assert db.execute("SELECT n FROM t GROUP BY n HAVING count(*) > 1").rows == []


class Handler:
    def __call__(self, number, frame):
        raise TimeoutError


def deletes_its_arguments(number, frame):
    del number, frame
    raise TimeoutError


def uninstalls_itself(number, _frame):
    signal.signal(number, signal.SIG_IGN)
    raise TimeoutError


@pytest.mark.parametrize("handler", [Handler(), partial(Handler()), deletes_its_arguments, uninstalls_itself])
def test_every_kind_of_handler_is_recognized(handler):
    with installed(handler):
        with pytest.raises(TimeoutError) as from_handler:
            signal.raise_signal(signal.SIGUSR1)
        with pytest.raises(TimeoutError) as from_call:
            Handler()(0, None)
        assert is_from_signal_handler(from_handler.value)
        assert not is_from_signal_handler(from_call.value)
