"""`call` with real processes: the API of `tx`, what travels by pickle, and functions that misbehave."""

from __future__ import annotations

import asyncio
import dataclasses
import enum
import functools
import importlib.util
import os
import re
import signal
import subprocess
import sys
import threading
import time
from random import getrandbits, randint

import psutil
import pytest

import raylite
from raylite.protocol import limits

MEMORY_BYTES = 256 << 20
FEE = 1
SEEN = []


class Overdrawn(Exception):
    def __init__(self, account, missing):
        super().__init__(f"account {account} lacks {missing}")
        self.missing = missing


class Kind(enum.Enum):
    DEBIT = 1


@dataclasses.dataclass
class Receipt:
    kind: Kind
    balance: int

    def fee(self):
        return FEE


@functools.cache
def doubled(number):
    return 2 * number


def withdraw(tx, amount):
    balance = tx.prepare("SELECT balance FROM accounts WHERE id = ?").bind(1).first("balance") - amount - FEE
    tx.execute("UPDATE accounts SET balance = :balance", {"balance": balance})
    if balance < 0:
        raise Overdrawn(1, -balance)
    return Receipt(Kind.DEBIT, balance)


@pytest.fixture(scope="module")
def bank():
    with raylite.local(settings={"function_memory_bytes": MEMORY_BYTES, "result_bytes": 1 << 20}):
        database = raylite.connect("bank", create=True)
        database.exec("CREATE TABLE accounts (id INTEGER PRIMARY KEY, balance INTEGER)")
        yield database


@pytest.fixture
def db(bank):
    bank.batch(["DELETE FROM accounts", "INSERT INTO accounts VALUES (1, 100)"])
    return bank


def balance(db):
    return db.prepare("SELECT balance FROM accounts").first("balance")


@pytest.mark.slow
def test_function_has_the_api_of_a_transaction(db):
    def work(tx):
        tx.executemany("INSERT INTO accounts VALUES (?, 0)", [(2,), (3,)])
        with Raises(raylite.ConstraintError):
            tx.batch(["INSERT INTO accounts VALUES (4, 0)", "INSERT INTO accounts VALUES (1, 0)"])
        tx.execute("SAVEPOINT mine")
        tx.execute("DELETE FROM accounts WHERE id = 2")
        tx.execute("ROLLBACK TO mine")
        with Raises(raylite.NotAllowed):
            tx.execute("COMMIT")
        with tx.prepare("SELECT id FROM accounts").stream() as stream:
            streamed = [*stream.rows()]
        counters = tx.prepare("SELECT last_insert_rowid(), changes()").raw()
        found = tx.execute("SELECT id FROM accounts")
        tx.rollback()
        return isinstance(tx, raylite.Transaction), streamed, counters, found.rows, found.meta.served_by

    assert db.call(work) == db.run_transaction(work)
    assert db.call(work)[:2] == (True, [(1,), (2,), (3,)])
    assert len(db.execute("SELECT * FROM accounts")) == 1


class Raises:
    """`pytest.raises` for functions, whose process would be slow to import pytest."""

    def __init__(self, kind):
        self.kind = kind

    def __enter__(self):
        pass

    def __exit__(self, kind, error, traceback):
        if kind is not self.kind:
            raise AssertionError(kind)
        return True


@pytest.mark.slow
def test_session_sees_the_writes_of_its_call(db):
    session = db.with_session()
    assert session.call(lambda tx: tx.execute("INSERT INTO accounts VALUES (7, 0)").meta.changes) == 1
    assert session.bookmark
    assert session.execute("SELECT count(*), last_insert_rowid() FROM accounts").rows == [(2, 7)]


def test_asyncio_callers_run_blocking_and_async_functions(db):
    async def deposit(tx, amount):
        await asyncio.sleep(0)
        return (
            await tx.prepare("UPDATE accounts SET balance = balance + ? RETURNING balance").bind(amount).raw()
        )

    async def main():
        database = await raylite.connect_async("bank")
        receipts = await asyncio.gather(*(database.call(withdraw, 0) for _ in range(50)))
        assert sorted(one.balance for one in receipts) == [*range(50, 100)]
        assert await database.with_session().call(deposit, 5) == [[55]]

    asyncio.run(main())
    assert db.call(functools.partial(deposit, amount=1)) == [[56]]


def test_classes_of_the_caller_come_back_unchanged(db):
    fee = Receipt.fee
    receipt = db.call(withdraw, 9)
    assert receipt == Receipt(Kind.DEBIT, 90)
    assert Receipt.fee is fee
    assert db.call(lambda tx, given: (isinstance(given, Receipt), doubled(given.balance)), receipt) == (
        True,
        180,
    )


def test_exception_arrives_with_its_type_and_traceback_after_a_rollback(db):
    with pytest.raises(Overdrawn, match=r"^account 1 lacks 101$") as raised:
        db.call(withdraw, 200)
    assert raised.value.missing == 101
    assert isinstance(raised.value.__cause__, raylite.FunctionError)
    assert re.search(r"in withdraw\n +raise Overdrawn", str(raised.value.__cause__))
    with pytest.raises(raylite.StatementError, match="no such table"):
        db.call(lambda tx: (withdraw(tx, 1), tx.execute("SELECT * FROM missing")))
    assert balance(db) == 100


def test_traceback_names_the_file_and_line_of_nested_functions_methods_and_arguments(db):
    class Account:
        def close(self, callback):
            callback()

    def work(tx, callback):
        def nested():
            Account().close(callback)

        nested()

    with pytest.raises(ZeroDivisionError) as raised:
        db.call(work, lambda: 1 / 0)
    frames = re.findall(r'File "(.*)", line \d+, in (.*)\n +(.*)', raised.value.__cause__.traceback)
    assert frames == [
        (__file__, "work", "nested()"),
        (__file__, "nested", "Account().close(callback)"),
        (__file__, "close", "callback()"),
        (__file__, "<lambda>", "db.call(work, lambda: 1 / 0)"),
    ]


def test_explicit_commit_keeps_the_writes_of_a_function_that_raises(db):
    def work(tx):
        withdraw(tx, 9)
        tx.commit()
        tx.execute("SELECT 1")

    with pytest.raises(raylite.PartlyApplied, match="after its commit") as raised:
        db.call(work)
    assert isinstance(raised.value.__cause__, raylite.ParameterError)
    assert "Nothing was applied" not in str(raised.value)
    assert balance(db) == 90


@pytest.mark.parametrize(
    ("wrap", "expected"),
    [
        (lambda error: error, raylite.PartlyApplied),
        (lambda error: raylite.Unreachable("the bank", error.summary), raylite.PartlyApplied),
        (lambda error: ExceptionGroup("", [KeyError(), ExceptionGroup("", [error])]), raylite.PartlyApplied),
        (lambda error: Overdrawn(1, error.code), Overdrawn),
    ],
    ids=["raised again", "wrapped", "in a group", "own exception"],
)
def test_error_that_a_function_raises_after_its_commit_does_not_deny_the_writes(db, wrap, expected):
    def work(tx):
        withdraw(tx, 9)
        try:
            tx.execute("INSERT INTO accounts VALUES (1, 0)")
        except raylite.ConstraintError as error:
            tx.commit()
            raise wrap(error) from error

    with pytest.raises(expected):
        db.call(work)
    assert balance(db) == 90


def test_error_after_a_commit_without_writes_arrives_unchanged(db):
    with pytest.raises(raylite.ParameterError, match="after its commit"):
        db.call(lambda tx: (tx.execute("SELECT 1"), tx.commit(), tx.execute("SELECT 1")))


def test_function_cannot_hide_a_rollback_by_sqlite(db):
    def work(tx):
        withdraw(tx, 9)
        with Raises(raylite.ConstraintError):
            tx.execute("INSERT OR ROLLBACK INTO accounts VALUES (1, 0)")
        with Raises(raylite.TransactionLost):
            withdraw(tx, 1)

    with pytest.raises(raylite.ConstraintError):
        db.call(work)
    assert balance(db) == 100


def test_each_call_sees_the_current_globals_and_closure_of_the_caller(db, monkeypatch):
    step = 1

    def work(tx):
        nonlocal step
        step += 1
        SEEN.append(FEE)
        return step, SEEN

    assert [db.call(work), db.call(work)] == [(2, [1]), (2, [1])]
    step = 5
    monkeypatch.setitem(globals(), "FEE", 3)
    monkeypatch.setitem(globals(), "SEEN", [0])
    assert db.call(work) == (6, [0, 3])


def test_attribute_that_a_function_adds_to_a_class_does_not_reach_the_next_call(db):
    def work(tx, receipt):
        Receipt.uses = getattr(Receipt, "uses", 0) + 1
        return Receipt.uses, isinstance(receipt, Receipt), receipt.kind is Kind.DEBIT, receipt.fee()

    assert [db.call(work, Receipt(Kind.DEBIT, 0)) for _ in range(3)] == [(1, True, True, FEE)] * 3


@pytest.mark.parametrize("draw", [lambda tx: randint(0, 1 << 64), lambda tx: getrandbits(64)])
def test_functions_imported_from_random_give_new_numbers_in_each_call(db, draw):
    assert db.call(draw) != db.call(draw)


def test_output_is_printed_by_the_caller_within_a_limit(db, capsys):
    def work(tx):
        print("grüße", 1)
        print("warning", file=sys.stderr)
        raise KeyError

    with pytest.raises(KeyError):
        db.call(work)
    assert tuple(capsys.readouterr()) == ("grüße 1\n", "warning\n")
    db.call(lambda tx: [print("x" * 1000) for _ in range(200)])
    printed = capsys.readouterr().out
    assert printed.endswith("discarded the function's further output]\n")
    assert len(printed) < limits.CALL_OUTPUT_BYTES + 100


def raise_unpicklable(tx):
    withdraw(tx, 1)
    raise ValueError(threading.Lock())


def yield_rows(tx):
    yield 1


@pytest.mark.parametrize(
    ("function", "arguments", "error", "message"),
    [
        ("SELECT 1", (), raylite.ParameterError, "needs a function, not str"),
        (yield_rows, (), raylite.ParameterError, "is a generator"),
        (
            withdraw,
            (threading.Lock(),),
            raylite.ParameterError,
            "arguments of the function withdraw cannot be",
        ),
        (
            lambda tx: (withdraw(tx, 1), threading.Lock()),
            (),
            raylite.FunctionError,
            "result that cannot be pickled",
        ),
        (lambda tx: (withdraw(tx, 1), tx), (), raylite.FunctionError, "pickling a transaction"),
        (lambda tx: asyncio.sleep(0), (), raylite.FunctionError, "Pass the `async def` function itself"),
        (
            lambda tx: (withdraw(tx, 1), bytes(2 << 20)),
            (),
            raylite.LimitExceeded,
            "function's pickled result",
        ),
        (raise_unpicklable, (), raylite.FunctionError, r"(?s)raised ValueError.*in raise_unpicklable"),
        (lambda tx: (withdraw(tx, 1), sys.exit(3)), (), raylite.FunctionError, "raised SystemExit: 3"),
    ],
)
def test_what_cannot_travel_gives_a_clear_error_and_a_rollback(db, function, arguments, error, message):
    with pytest.raises(error, match=message):
        db.call(function, *arguments)
    assert balance(db) == 100


def test_large_arguments_travel_up_to_the_limit(db, monkeypatch):
    assert db.call(lambda tx, data: tx.execute("SELECT length(?)", (data,))[0][0], bytes(3 << 20)) == 3 << 20
    monkeypatch.setattr(limits, "CALL_BYTES", 1 << 20)
    with pytest.raises(raylite.LimitExceeded, match="with its arguments"):
        db.call(withdraw, bytes(1 << 20))


def test_result_that_the_caller_cannot_load_reports_the_commit(db):
    class Broken:
        def __reduce__(self):
            return int, ("not a number",)

    with pytest.raises(raylite.PartlyApplied, match=r"cannot unpickle.*writes were committed"):
        db.call(lambda tx: (withdraw(tx, 9), Broken()))
    assert balance(db) == 90


def imported(monkeypatch, path, source):
    """Import a module that the function's process cannot find."""
    path.parent.mkdir(exist_ok=True)
    path.write_text(source)
    spec = importlib.util.spec_from_file_location(path.stem, path)
    module = importlib.util.module_from_spec(spec)
    monkeypatch.setitem(sys.modules, path.stem, module)
    spec.loader.exec_module(module)
    return module


def test_own_module_travels_and_a_missing_package_is_named(db, tmp_path, monkeypatch):
    source = "RATE = 3\ndef price(tx, n):\n    return RATE * n\n"
    own = imported(monkeypatch, tmp_path / "own_prices.py", source)
    assert db.call(own.price, 2) == db.call(lambda tx: own.price(tx, 2)) == 6
    package = imported(monkeypatch, tmp_path / "site-packages" / "installed_prices.py", source)
    with pytest.raises(raylite.FunctionError, match=r"No module named 'installed_prices'.*runtime_env"):
        db.call(package.price, 2)


def test_function_cannot_use_a_handle(db):
    statement = db.with_session().prepare("SELECT 1")
    for function in (lambda tx: db.execute("SELECT 1"), lambda tx: statement.run()):
        with pytest.raises(raylite.NotAllowed, match="Use the function's `tx`"):
            db.call(function)


def test_function_runs_in_a_process_without_ray_and_cannot_connect(db):
    pid, heavy_modules, environment = db.call(
        lambda tx: (os.getpid(), {"ray", "numpy"} & {*sys.modules}, dict(os.environ))
    )
    assert pid != os.getpid()
    assert not heavy_modules
    with pytest.MonkeyPatch.context() as patch:  # importing Ray in that process would take seconds
        for name in environment.keys() - os.environ.keys():
            patch.setenv(name, environment[name])
        with pytest.raises(raylite.NotAllowed, match="would wait for itself"):
            raylite.connect("bank")


def test_primary_never_unpickles(db):
    class Witness:
        def __reduce__(self):
            return exec, ("import os; os.environ['UNPICKLED_HERE'] = '1'",)

    witness = Witness()
    assert db.call(lambda tx, _: witness or os.environ["UNPICKLED_HERE"], witness) == "1"
    assert "UNPICKLED_HERE" not in os.environ  # the primary runs in this process


def loop_for_ever():
    while True:
        time.sleep(0.01)


def hold_the_gil():
    re.match(r"(a+)+$", "a" * 64 + "b")


def eat_memory():
    eaten = [b"x" * (16 << 20) for _ in range(2 * MEMORY_BYTES // (16 << 20))]
    loop_for_ever()
    return eaten


@pytest.mark.slow
@pytest.mark.parametrize(
    ("harm", "seconds", "error", "message"),
    [
        (loop_for_ever, 1, raylite.LimitExceeded, "run time of the function"),
        (hold_the_gil, 1, raylite.LimitExceeded, "run time of the function"),
        (lambda: os._exit(3), 30, raylite.FunctionError, "process ended with exit status 3"),
        (
            lambda: os.kill(os.getpid(), signal.SIGKILL),
            30,
            raylite.FunctionError,
            "process ended with signal 9",
        ),
        (eat_memory, 30, raylite.LimitExceeded, "memory of the function"),
    ],
    ids=["loops", "holds the GIL", "exits", "is killed", "eats memory"],
)
def test_harmful_function_runs_once_is_rolled_back_and_leaves_the_same_primary(
    db, tmp_path, harm, seconds, error, message
):
    def work(tx):
        withdraw(tx, 9)
        with open(tmp_path / "runs", "a") as runs:
            runs.write(".")
        harm()

    epoch, pid = db.info().actors[0].epoch, db.call(lambda tx: os.getpid())
    with pytest.raises(error, match=message):
        db.call(work, timeout=seconds)
    assert not psutil.pid_exists(pid)
    assert ((tmp_path / "runs").read_text(), balance(db), db.info().actors[0].epoch) == (".", 100, epoch)


def test_process_is_replaced_if_a_function_leaves_a_thread_behind(db):
    def work(tx):
        threading.Thread(target=loop_for_ever).start()
        return os.getpid()

    assert not psutil.pid_exists(db.call(work))


@pytest.mark.slow
def test_process_ends_with_its_parent():
    """A fork of the parent keeps the socket open, so the process gets no end of file."""
    program = (
        "import os, sys; from raylite.actors.features.calls import process\n"
        "from raylite.protocol.config import Config\n"
        "child = process.start(Config())\n"
        "while not child.receive(1): pass\n"
        "print(child.pid, flush=True)\n"
        "if os.fork(): os._exit(0)\n"
        "sys.stdin.read(); os._exit(0)"
    )
    with subprocess.Popen(
        [sys.executable, "-c", program], stdin=subprocess.PIPE, stdout=subprocess.PIPE
    ) as parent:
        pid, deadline = int(parent.stdout.readline()), time.monotonic() + 60
        while is_running(pid):
            assert time.monotonic() < deadline
            time.sleep(0.02)


def is_running(pid):
    try:
        return psutil.Process(pid).status() != psutil.STATUS_ZOMBIE
    except psutil.NoSuchProcess:
        return False
