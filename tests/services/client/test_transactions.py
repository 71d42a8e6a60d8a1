"""Transactions that programs hold open, in a system with a primary in enam and replicas in weur and apac."""

from __future__ import annotations

import asyncio
import contextlib
import importlib.util
import threading
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from typing import Any

import pytest
from tests.support.driver import Driver
from tests.support.python_system import PythonSystem
from tests.support.source import ROOT

from raylite.client.sync import Database, Transaction
from raylite.protocol import limits
from raylite.protocol.errors import (
    ConstraintError,
    Error,
    LimitExceeded,
    NotAllowed,
    ParameterError,
    PartlyApplied,
    StatementError,
    TransactionLost,
)
from raylite.protocol.query import IDEMPOTENCY_KEY_BYTES, Answer, Mode, Query, Statement
from raylite.router.query.router import Router


@pytest.fixture
def shop(served: PythonSystem) -> Iterator[Database]:
    """The database as a program in weur has it, with something in stock."""
    made = served.database("weur")
    made.exec("CREATE TABLE stock (id INTEGER PRIMARY KEY, left INTEGER CHECK (left >= 0))")
    made.exec("INSERT INTO stock VALUES (1, 5), (2, 0)")
    yield made
    served.empty()


def left(database: Database | Transaction, number: int = 1) -> object:
    return database.prepare("SELECT left FROM stock WHERE id = ?").bind(number).first("left")


def take(database: Database | Transaction, number: int = 1) -> int:
    return database.prepare("UPDATE stock SET left = left - 1 WHERE id = ?").bind(number).run().meta.changes


@pytest.mark.slow
def test_it_sees_what_it_wrote_and_others_see_all_of_it_after_its_end(shop: Database) -> None:
    with shop.transaction() as tx:
        assert (take(tx), left(tx), left(shop)) == (1, 4, 5)
        assert (take(tx), left(tx), left(shop)) == (1, 3, 5)
    assert left(shop) == 3


def test_a_session_goes_on_from_its_transaction(shop: Database) -> None:
    session = shop.with_session()
    before = session.bookmark
    with session.transaction() as tx:
        take(tx)
    assert session.bookmark > before
    assert session.prepare("SELECT left FROM stock WHERE id = 1").first("left") == 4


def test_an_exception_takes_all_back(shop: Database) -> None:
    def fail() -> None:
        with shop.transaction() as tx:
            take(tx)
            raise KeyError

    with pytest.raises(KeyError):
        fail()
    with shop.transaction() as tx:
        take(tx)
        tx.rollback()
    assert left(shop) == 5


def test_a_statement_that_fails_does_nothing_and_the_transaction_goes_on(shop: Database) -> None:
    with shop.transaction() as tx:
        take(tx)
        with pytest.raises(ConstraintError):
            take(tx, 2)
        with pytest.raises(StatementError):
            tx.prepare("SELECT nothing").all()
        with pytest.raises(ConstraintError):
            tx.batch([tx.prepare("UPDATE stock SET left = 9"), tx.prepare("INSERT INTO stock VALUES (1, 1)")])
        assert (left(tx), left(tx, 2)) == (4, 0)
        rows = tx.prepare("INSERT INTO stock VALUES (?, ?)").run_many([(n, n) for n in range(10, 40)])
        assert rows.meta.changes == 30
    assert shop.prepare("SELECT count(*) AS n FROM stock").first("n") == 32
    assert left(shop) == 4


def test_savepoints_are_statements_inside_and_refused_outside(shop: Database) -> None:
    with shop.transaction() as tx:
        take(tx)
        tx.prepare("SAVEPOINT a").run()
        take(tx)
        tx.prepare("ROLLBACK TO a").run()
        take(tx)
        tx.prepare("RELEASE a").run()
        for text in ("COMMIT", "ROLLBACK", "BEGIN", "VACUUM"):
            with pytest.raises((NotAllowed, StatementError)):
                tx.prepare(text).run()
        assert left(tx) == 3
    assert left(shop) == 3
    for text in ("SAVEPOINT a", "RELEASE a"):  # as it was compiled above
        with pytest.raises(NotAllowed):
            shop.prepare(text).run()
    assert take(shop) == 1


def test_a_deferred_constraint_that_fails_at_its_end_takes_all_back(shop: Database) -> None:
    shop.exec("CREATE TABLE line (item REFERENCES stock DEFERRABLE INITIALLY DEFERRED)")
    tx = shop.transaction()
    take(tx)
    tx.prepare("INSERT INTO line VALUES (77)").run()
    with pytest.raises(ConstraintError):
        tx.commit()
    assert left(shop) == 5
    with shop.transaction() as tx:
        tx.prepare("INSERT INTO line VALUES (77)").run()
        tx.prepare("INSERT INTO stock VALUES (77, 1)").run()
    assert left(shop, 77) == 1


def test_what_is_over_takes_no_more(shop: Database) -> None:
    with shop.transaction() as tx:
        take(tx)
        tx.commit()
        with pytest.raises(ParameterError, match="cannot be used after its commit or rollback"):
            take(tx)
        with pytest.raises(ParameterError, match="cannot be used after its commit or rollback"):
            tx.commit()
    assert left(shop) == 4


def test_error_that_ends_a_block_after_its_commit_does_not_deny_the_writes(shop: Database) -> None:
    def work(tx, first):
        first(tx)
        tx.commit()
        left(tx)

    with (
        pytest.raises(PartlyApplied, match="The transaction was committed") as raised,
        shop.transaction() as tx,
    ):
        work(tx, take)
    assert isinstance(raised.value.__cause__, ParameterError)
    with pytest.raises(ParameterError), shop.transaction() as tx:
        work(tx, left)
    assert left(shop) == 4


def test_run_transaction_does_not_repeat_a_function_that_has_committed(shop: Database) -> None:
    def work(tx):
        take(tx)
        tx.commit()
        raise TransactionLost("another database", "its primary failed")

    with pytest.raises(PartlyApplied, match="its primary failed"):
        shop.run_transaction(work)
    assert left(shop) == 4


def test_empty_transaction_sends_no_request(shop: Database, monkeypatch: pytest.MonkeyPatch) -> None:
    sent, begin = list[Mode](), Router.create_request

    def recorded(router: Router, query: Query, *options: Any) -> Any:
        sent.append(query.mode)
        return begin(router, query, *options)

    monkeypatch.setattr(Router, "create_request", recorded)
    with shop.transaction():
        pass
    with shop.transaction() as tx:
        tx.rollback()
    with shop.transaction() as tx:
        tx.prepare("SELECT 1").all()
    assert sent == [Mode.RUN, Mode.COMMIT]


@pytest.mark.slow
def test_transactions_of_many_run_one_after_the_other(shop: Database, served: PythonSystem) -> None:
    """Each reads, decides and writes: together they take what there is, and no more."""
    taken = list[int]()

    def work(database: Database) -> None:
        for _ in range(2):
            with database.transaction() as tx:
                there = left(tx)
                if there:
                    tx.prepare("UPDATE stock SET left = ? WHERE id = 1").bind(int(str(there)) - 1).run()
                    taken.append(1)

    threads = [threading.Thread(target=work, args=(served.database(),)) for _ in range(4)]
    for one in threads:
        one.start()
    for one in threads:
        one.join()
    assert (left(shop), len(taken)) == (0, 5)


def test_what_sqlite_takes_back_by_itself_is_lost(shop: Database) -> None:
    tx = shop.transaction()
    take(tx)
    with pytest.raises(ConstraintError):
        tx.prepare("INSERT OR ROLLBACK INTO stock VALUES (1, 1)").run()
    with pytest.raises(TransactionLost, match="rolled back: a statement failed"):
        take(tx)
    assert left(shop) == 5


@pytest.mark.slow
def test_work_is_done_again_while_its_transaction_is_lost(shop: Database) -> None:
    times = list[int]()

    def work(tx: Transaction) -> object:
        times.append(take(tx))
        if len(times) < 3:
            tx.prepare("INSERT OR ROLLBACK INTO stock VALUES (1, 1)")
            raise TransactionLost("shop", "once more")
        return left(tx)

    assert shop.run_transaction(work) == 4
    assert (len(times), left(shop)) == (3, 4)


@pytest.mark.slow
def test_a_caller_that_is_cancelled_holds_up_nobody(shop: Database, served: PythonSystem) -> None:
    async def use() -> None:
        database = Driver(served.system, "weur").database()
        endless = "WITH RECURSIVE c(n) AS (SELECT 1 UNION ALL SELECT n + 1 FROM c) SELECT max(n) FROM c"

        async def work() -> None:
            async with database.transaction() as tx:
                await tx.prepare("DELETE FROM stock").run()
                await tx.prepare(endless).run()

        task = asyncio.create_task(work())
        await asyncio.sleep(limits.LONG_QUERY_SECONDS + 0.2)
        task.cancel()
        with pytest.raises(asyncio.CancelledError):
            await task
        await database.prepare("UPDATE stock SET left = 7").run(timeout=5)

    served.run(use)
    assert left(shop) == 7


def test_what_comes_twice_runs_once(shop: Database, served: PythonSystem) -> None:
    """A statement that was on its way for long, also longer than a ROLLBACK, and a COMMIT that was sent again."""
    system, key = served.system, b"k" * IDEMPOTENCY_KEY_BYTES

    async def send(
        step: int, sql: str, mode: Mode = Mode.RUN, *, repeated: bool = False, name: bytes = b"n" * 16
    ) -> object:
        query = Query(
            system.database_id, mode, (Statement(sql),), "", 5.0, True, key=key, since=shop.with_session().bookmark,
            repeated=repeated, transaction=name, step=step,
        )  # fmt: skip
        try:
            answer = await system.ask("primary:shop", query)
        except TransactionLost:
            return None
        assert isinstance(answer, Answer)
        return len(answer.results)

    async def use() -> None:
        update = "UPDATE stock SET left = left - 1 WHERE id = 1"
        assert [await send(step, update) for step in (0, 1, 0, 1)] == [1, 1, None, None]
        for repeated in (False, True, True):
            assert await send(2, "COMMIT", Mode.COMMIT, repeated=repeated) == 0
        assert await send(3, update) is None
        assert await send(1, "ROLLBACK", Mode.ROLLBACK, name=b"m" * 16) is None
        assert await send(0, update, name=b"m" * 16) is None

    served.run(use)
    assert left(shop) == 3


def test_a_statement_that_fails_keeps_no_row_though_it_says_so(shop: Database) -> None:
    with shop.transaction() as tx:
        with pytest.raises(ConstraintError):
            tx.prepare("/* two */ INSERT OR FAIL INTO stock VALUES (8, 1), (9, 1), (8, 1)").run()
        assert tx.prepare("SELECT count(*) AS n FROM stock").first("n") == 2
    assert shop.prepare("SELECT count(*) AS n FROM stock").first("n") == 2


@pytest.mark.slow
def test_what_a_transaction_sets_ends_with_it(shop: Database) -> None:
    shop.exec("CREATE TABLE line (item REFERENCES stock)")
    insert = "INSERT INTO line VALUES (77)"
    for ends in (Transaction.commit, Transaction.rollback):
        tx = shop.transaction()
        tx.prepare("PRAGMA foreign_keys=OFF").run()
        tx.prepare(insert).run()
        ends(tx)
        for _ in range(3):
            with pytest.raises(ConstraintError):
                shop.prepare(insert).run()
    assert shop.prepare("SELECT count(*) AS n FROM line").first("n") == 1


def test_a_first_statement_that_is_too_large_to_be_sent_begins_nothing(
    shop: Database, monkeypatch: pytest.MonkeyPatch
) -> None:
    with shop.transaction() as tx:
        with monkeypatch.context() as small:
            small.setattr(limits, "MAX_FRAME_BYTES", 1000)
            with pytest.raises(LimitExceeded):
                tx.prepare("SELECT ?").bind("x" * 1000).all()
        assert take(tx) == 1
    assert left(shop) == 4


@pytest.mark.slow
def test_who_catches_a_timeout_holds_up_nobody(shop: Database, served: PythonSystem) -> None:
    async def use() -> None:
        database = Driver(served.system, "weur").database()
        endless = "WITH RECURSIVE c(n) AS (SELECT 1 UNION ALL SELECT n + 1 FROM c) SELECT max(n) FROM c"
        tx = database.transaction()
        await tx.prepare("DELETE FROM stock").run()
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(0.1):
                await tx.prepare(endless).run()
        with pytest.raises(TransactionLost):
            await tx.commit()
        await database.prepare("UPDATE stock SET left = 7").run(timeout=5)

    served.run(use)
    assert left(shop) == 7


@pytest.mark.slow
def test_who_gives_up_before_its_turn_ends_nothing_of_others(shop: Database, served: PythonSystem) -> None:
    async def use() -> None:
        database = Driver(served.system, "weur").database()
        numbers = "WITH RECURSIVE c(n) AS (SELECT 1 UNION ALL SELECT n + 1 FROM c WHERE n < 3000000)"
        texts = (
            "UPDATE stock SET left = 6",
            f"INSERT INTO stock {numbers} SELECT max(n), 1 FROM c",
            "UPDATE stock SET left = 7",
        )
        script = asyncio.create_task(database.exec("; ".join(texts)))
        await asyncio.sleep(0.1)
        with pytest.raises(Error):
            await database.transaction().prepare("DELETE FROM stock").run(timeout=0.1)
        await script

    served.run(use)
    assert left(shop) == 7


@pytest.mark.slow
def test_those_who_wait_keep_nobody_from_ending_what_they_wait_for(
    shop: Database, served: PythonSystem, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(limits, "WAITING_QUERIES", 16)

    async def use() -> None:
        database = Driver(served.system, "weur").database()
        async with database.transaction() as tx:
            await tx.prepare("UPDATE stock SET left = 6").run()
            add = database.prepare("INSERT INTO stock VALUES (?, 1)")
            waiting = [asyncio.create_task(add.bind(100 + n).run(timeout=9.0)) for n in range(40)]
            await asyncio.sleep(0.2)
            await tx.prepare("UPDATE stock SET left = 7").run()
        await asyncio.gather(*waiting, return_exceptions=True)

    served.run(use)
    assert left(shop) == 7


def example(name: str) -> Any:
    """The module of an example."""
    path = ROOT / "examples" / f"{name}.py"
    spec = importlib.util.spec_from_file_location(f"example_{name}", path)
    assert spec is not None
    assert spec.loader is not None
    module = importlib.util.module_from_spec(spec)
    spec.loader.exec_module(module)
    return module


@pytest.mark.slow
def test_the_lease_of_the_examples_has_one_holder_and_numbers_that_rise(shop: Database) -> None:
    make = example("lease").Lease
    one, other = make(shop, "leader", 0.3), make(shop, "leader", 30.0)
    assert (one.take(), one.take(), other.take(), one.number) == (True, True, False, 1)
    time.sleep(0.4)
    assert (other.take(), one.take(), other.number) == (True, False, 2)
    with shop.transaction() as tx:
        assert (one.holds(tx), other.holds(tx)) == (False, True)
    other.leave()
    assert (one.take(), one.number) == (True, 3)
    time.sleep(0.4)
    lost = shop.transaction()
    assert other._take(lost) == 4
    lost.rollback()
    third = make(shop, "leader", 30.0)
    assert (third.take(), third.number) == (True, 4)
    with shop.transaction() as tx:
        assert (other.holds(tx), third.holds(tx)) == (False, True)


@pytest.mark.slow
def test_the_ledger_of_the_examples_counts_each_unit_once(shop: Database, served: PythonSystem) -> None:
    ledger = example("ledger")
    ledger.prepare(shop)
    ledger.prepare(shop)
    with ThreadPoolExecutor(4) as threads:
        units = [threads.submit(ledger.finish, served.database(), unit % 10, 1) for unit in range(30)]
        told = [one.result() for one in units]
    assert (sum(told), shop.prepare("SELECT n FROM total").first("n")) == (10, 10)
