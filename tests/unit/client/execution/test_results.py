"""A result behaves as a table in Python, pandas, Arrow and notebooks."""

import copy
import pickle

import msgspec
import pandas as pd
import pyarrow as pa
import pytest
from rich.pretty import pretty_repr
from tests.support.router_world import rows

from raylite.client.execution.results import Result, results_from_response
from raylite.protocol.query import Answer

BIG = 2**53 + 1


def result(columns, *found):
    return results_from_response(
        Answer([rows(columns, *found)], "", "primary:shop", "weur", True, False), 1.0, 1
    )[0]


def test_rows_keep_columns_that_share_a_name():
    original = result(("id", "id"), (1, 2))
    for found in (original, pickle.loads(pickle.dumps(original)), copy.copy(original)):
        assert (found.columns, found.rows, found.results) == (("id", "id"), [(1, 2)], [{"id": 2}])
    frame = original.to_pandas()
    assert list(frame.columns) == original.to_arrow().column_names == ["id", "id"]
    assert frame.to_numpy().tolist() == [[1, 2]]


def test_iteration_yields_tuples_with_names():
    found = result(("a", "count(*)"), (1, 2), (3, 4))
    assert (len(found), list(found), found[1:]) == (2, [(1, 2), (3, 4)], [(3, 4)])
    record = pickle.loads(pickle.dumps(found[-1]))
    assert (record[0], record["count(*)"], dict(record)) == (3, 4, {"a": 3, "count(*)": 4})
    assert pd.DataFrame(found).to_dict("records") == pa.table(found).to_pylist() == found.results


def test_fetching_advances_and_leaves_the_rows():
    found = result(("a",), (1,), (2,), (3,))
    assert [found.fetchone(), found.fetchall(), found.fetchone()] == [(1,), [(2,), (3,)], None]
    assert len(list(found)) == 3


def test_empty_result_is_true_and_has_columns():
    empty = result(("a", "b"))
    assert empty
    assert list(empty.to_pandas().columns) == empty.to_arrow().column_names == ["a", "b"]
    assert result(()).to_pandas().empty


def test_json_has_only_the_keys_of_d1():
    encoded = msgspec.json.encode(result(("a",), (1,)))
    assert list(msgspec.json.decode(encoded)) == ["results", "meta", "success"]
    assert msgspec.json.decode(encoded, type=Result).rows == [(1,)]


def test_views_are_short():
    found = result(("n", "text"), *[(n, "x" * 10_000) for n in range(1000)])
    assert repr(found).startswith("<result: 1,000 rows, columns ('n', 'text'): (0, 'xxx")
    assert len(pretty_repr(found)) == len(repr(found)) < 200
    assert len(found._repr_html_()) < 6000
    assert "1,000 rows; the first 20 are shown" in found._repr_html_()


def test_views_keep_text_as_text():
    found = result(("<b>",), ("<script>\x1b[2J",), (None,), ("NULL",))
    html = found._repr_html_()
    assert "<script>" not in html
    assert "<th>&lt;b&gt;</th>" in html
    assert "<td><i>NULL</i></td></tr><tr><td>NULL</td>" in html
    assert "\x1b" not in repr(found)


def test_conversions_do_not_round():
    found = result(("big", "number", "blob", "null"), (BIG, 1, b"a", None), (None, 1.5, None, None))
    assert found.to_arrow().to_pylist() == found.results
    frame = found.to_pandas()
    assert [str(one) for one in frame.dtypes] == ["Int64", "float64", "object", "object"]
    assert int(frame["big"][0]) == BIG


@pytest.mark.parametrize("values", [(1, "two"), (BIG, 0.5), ("a", b"a")])
def test_mixed_column_stays_exact_in_pandas_and_is_named_for_arrow(values):
    found = result(("mixed",), *zip(values))
    assert tuple(found.to_pandas()["mixed"]) == values
    with pytest.raises(TypeError, match=r"'mixed'.*CAST"):
        found.to_arrow()
