"""What a router believes of a text: only what an answer said of it."""

from __future__ import annotations

from tests.unit.router_world import DATABASE, READ, WRITE, World, meta, query

from raylite.policies import limits
from raylite.policies.query import Answer, Learned, Mode, Query, Rows, Statement, Texts

OTHER = "DELETE FROM t WHERE 0"


def learned(*queries: Query) -> Learned:
    """After good answers to these queries."""
    world, found = World(), Learned()
    for one in queries:
        found.learn(one, world.answer(one))
    return found


def wrote(*changed: bool) -> Answer:
    rows = [Rows((), [], meta(changes=0, changed_db=one)) for one in changed]
    return Answer(rows, "", "primary:shop", "enam", True, True)


def test_a_text_is_neither_before_it_was_answered() -> None:
    assert not Learned().reads(query(READ))
    assert not Learned().writes(query(READ))


def test_a_text_is_what_its_answer_said() -> None:
    found = learned(query(READ), query(WRITE))
    assert (found.reads(query(READ)), found.writes(query(READ))) == (True, False)
    assert (found.reads(query(WRITE)), found.writes(query(WRITE))) == (False, True)


def test_a_batch_reads_if_all_of_it_does_and_writes_if_any_does() -> None:
    found = learned(query(READ, "SELECT 2"), query(WRITE))
    assert found.reads(query("SELECT 2", READ))
    assert found.writes(query(READ, WRITE))
    assert not found.reads(query(READ, WRITE))
    assert not found.reads(query(READ, OTHER))
    assert not found.writes(query(READ, OTHER))


def test_of_a_batch_that_wrote_only_what_changed_something_is_known_to_write() -> None:
    found = Learned()
    found.learn(query(READ, WRITE, OTHER), wrote(False, True, False))
    assert found.writes(query(WRITE))
    assert not found.writes(query(OTHER))
    assert not found.reads(query(OTHER))
    assert not found.reads(query(READ))


def test_a_write_that_changes_nothing_is_a_write() -> None:
    found = Learned()
    found.learn(query(OTHER), wrote(False))
    assert found.writes(query(OTHER))


def test_a_text_that_wrote_is_no_read_any_more() -> None:
    found = learned(query(READ))
    found.learn(query(READ), wrote(True))
    assert not found.reads(query(READ))


def test_a_text_tells_of_those_that_differ_in_values_alone() -> None:
    found = learned(query("SELECT a FROM t WHERE b = 'x'"), query("INSERT INTO t VALUES (1, 'x')"))
    assert found.reads(query("SELECT a FROM t WHERE b = 7"))
    assert found.is_quick((Statement("SELECT a FROM t WHERE b = 7"),))
    assert found.writes(query("INSERT INTO t VALUES (2, 'it''s')"))
    assert not found.reads(query("SELECT b FROM t WHERE b = 7"))


def test_of_what_values_may_decide_each_text_tells_of_itself_alone() -> None:
    found = learned(query("PRAGMA optimize(1)"), query("SELECT 1 -- 'a'\nFROM t"))
    assert found.reads(query("PRAGMA optimize(1)"))
    assert not found.reads(query("PRAGMA optimize(2)"))
    assert not found.reads(query("SELECT 1 -- '\n, 2 --'\nFROM t")), "a comment hides a quotation mark"
    hidden = "WITH x AS (SELECT $a(')) {} $a(')"
    assert learned(query(hidden.format("SELECT"))).reads(query(hidden.format("SELECT")))
    assert not learned(query(hidden.format("SELECT"))).reads(query(hidden.format("DELETE FROM t WHERE")))


def test_a_script_is_a_write_and_teaches_nothing() -> None:
    script = Query(DATABASE, Mode.SCRIPT, (Statement(READ),), "", 30.0)
    found = learned(script, query(READ))
    assert found.writes(script)
    assert not found.reads(script)


def test_the_newest_texts_are_remembered_and_long_ones_are_not() -> None:
    texts = Texts[None](2)
    long = "x" * (limits.REMEMBERED_TEXT_CHARACTERS + 1)
    for text in ("a", "b", "a", "c", long):
        texts.note(text, None)
    assert ("a" in texts, "b" in texts, "c" in texts, long in texts) == (True, False, True, False)
