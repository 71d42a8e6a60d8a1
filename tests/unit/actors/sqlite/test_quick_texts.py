from __future__ import annotations

import msgspec
import pytest

from raylite.actors.machine import boottime
from raylite.actors.sqlite.engine import Execution
from raylite.actors.sqlite.thread import QuickTexts
from raylite.policies.query import Mode, Query, Rows, Statement, StatementMeta


def asked(sql: str, mode: Mode = Mode.RUN) -> Query:
    return Query("id", mode, (Statement(sql),), "", 1.0)


def ran(ms: float) -> Execution:
    return Execution([Rows((), [], StatementMeta(ms, 0, 0, False, 0, 0, 0))], wrote=False)


def test_a_text_is_quick_once_it_was_and_not_for_a_while_after_it_was_slow() -> None:
    quick, query = QuickTexts(), asked("SELECT a FROM t")
    quick.put_off(
        query
    )  # nothing is remembered of texts that are not known to be quick: there is no end of them
    quick.learn(query, ran(ms=1000.0))
    assert not quick.has(query, boottime())
    quick.learn(query, ran(ms=0.1))
    assert quick.has(query, boottime())
    assert not quick.has(asked("SELECT a FROM t", Mode.SCRIPT), boottime()), "a script has no patience"
    quick.put_off(query)
    quick.learn(query, ran(ms=0.1))
    assert not quick.has(query, boottime())
    assert quick.has(query, boottime() + 60)


def test_texts_that_differ_in_values_alone_are_quick_together() -> None:
    quick, one, other = (
        QuickTexts(),
        asked("INSERT INTO t VALUES (1, 'a')"),
        asked("INSERT INTO t VALUES (2, '')"),
    )
    quick.learn(one, ran(ms=0.1))
    assert quick.has(other, boottime())
    quick.put_off(other)
    assert not quick.has(other, boottime())
    third = asked("INSERT INTO t VALUES (3, 'c')")
    quick.learn(third, ran(ms=0.1))
    assert not quick.has(third, boottime()), "what was put off is, whoever is quick meanwhile"
    assert quick.has(other, boottime() + 60)


@pytest.mark.parametrize("sql", ["SELECT count(*) FROM t", "delete from t", 'DELETE FROM "a b";'])
def test_what_counts_or_empties_a_table_is_never_quick(sql: str) -> None:
    quick, query = QuickTexts(), asked(sql)
    quick.learn(query, ran(ms=0.1))
    assert not quick.has(query, boottime())


def test_who_may_only_read_is_quick_with_what_is_known_to_be_and_no_values_of_his_own() -> None:
    quick = QuickTexts()
    for sql, params, is_quick in (
        ("SELECT a FROM t", (), True),
        ("SELECT a FROM t WHERE a = ?", (1,), False),
    ):
        query = Query("id", Mode.RUN, (Statement(sql, params),), "", 1.0)
        quick.learn(query, ran(ms=0.1))
        assert quick.has(query, boottime())
        assert quick.has(msgspec.structs.replace(query, only_reads=True), boottime()) == is_quick
