"""The messages of the errors that a new user meets first."""

import pytest

import raylite


@pytest.fixture(scope="module")
def db():
    with raylite.local():
        yield raylite.connect("shop", create=True)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("value", "advice"),
    [([1, 2], "bind(*values)"), ((1, 2), "bind(*values)"), ({"a": 1}, "named parameters"), (1j, "`str`")],
)
def test_advice_for_an_unsupported_parameter_fits_its_type(db, value, advice):
    with pytest.raises(raylite.ParameterError) as raised:
        db.prepare("SELECT ?, ?").bind(value)
    assert advice in raised.value.advice


def test_wrong_number_of_values_gives_only_the_two_counts(db):
    with pytest.raises(raylite.ParameterError) as raised:
        db.execute("SELECT ?")
    assert raised.value.summary.endswith("uses 1 and there are 0 supplied")


@pytest.mark.parametrize(
    ("sql", "outcome"),
    [
        ("SELECT * FROM missing", ""),
        ("WITH c AS (SELECT 1) SELECT * FROM missing", ""),
        ("WITH c AS (SELECT 1) DELETE FROM missing", " Nothing was applied."),
    ],
)
def test_only_a_failed_write_says_that_nothing_was_applied(db, sql, outcome):
    def in_transaction(sql):
        with db.transaction() as transaction:
            transaction.execute(sql)

    for run in (
        db.execute,
        db.with_session().execute,
        in_transaction,
        lambda sql: db.batch(["SELECT 1", sql]),
    ):
        with pytest.raises(raylite.StatementError) as raised:
            run(sql)
        assert str(raised.value) == "no such table: missing (SQLite error code 1)" + (
            outcome and f".{outcome}"
        )
