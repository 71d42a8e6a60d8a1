import pytest

from raylite.protocol.errors import ParameterError
from raylite.protocol.query import Mode, Query, Statement
from raylite.protocol.sql import validation


def validate(rows):
    validation.validate_query(Query("d", Mode.MANY, (Statement("SELECT ?, ?", (), tuple(rows)),), "", 1.0))


def test_many_values_are_checked_in_small_blocks(monkeypatch):
    sizes, check = [], validation._are_usual_rows
    monkeypatch.setattr(validation, "_are_usual_rows", lambda rows: sizes.append(len(rows)) or check(rows))
    validate([(1, "a")] * 50_000)
    assert sum(sizes) == 50_000
    assert max(sizes) < 10_000


@pytest.mark.parametrize("number", range(1, 8))
def test_bad_value_is_reported_with_its_row_in_any_block(monkeypatch, number):
    monkeypatch.setattr(validation, "_VALUES_PER_BULK_CHECK", 6)
    with pytest.raises(ParameterError, match=f"row {number}:"):
        validate((1 << 63 if at == number else at, "a") for at in range(1, 8))
