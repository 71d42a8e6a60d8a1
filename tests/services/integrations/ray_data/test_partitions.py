"""Parts of one query's rows, read from different copies at one bookmark while others write."""

from __future__ import annotations

import threading
from collections import Counter
from collections.abc import Iterator

import pytest
from tests.support.python_system import PythonSystem, python_system

from raylite.client.sync import Database
from raylite.integrations.ray_data.dataset import rows_to_arrow_table
from raylite.integrations.ray_data.partitions import (
    ColumnKind,
    PartitionedReadPlan,
    TypedResultColumn,
    plan_partitioned_read,
    read_partition,
)
from raylite.protocol.errors import NotAllowed, ParameterError
from raylite.protocol.query import Value

REGIONS = ("weur", "apac")


@pytest.fixture(scope="module")
def kept() -> Iterator[PythonSystem]:
    """A system with cold storage."""
    with python_system(cold=True) as made:
        yield made


@pytest.fixture
def shop(kept: PythonSystem) -> Iterator[Database]:
    made = kept.database()
    made.exec("CREATE TABLE t (a INTEGER PRIMARY KEY, b, c TEXT)")
    yield made
    kept.empty()


def rows_of(made: PartitionedReadPlan, system: PythonSystem) -> list[list[Value]]:
    return [
        [*row] for part in made.partitions for row in read_partition(made, part, system.database(part.region))[1:]
    ]  # fmt: skip


@pytest.mark.slow
def test_parts_are_read_by_different_replicas_and_together_are_all_rows(
    shop: Database, kept: PythonSystem
) -> None:
    shop.batch([shop.prepare("INSERT INTO t VALUES (?, ?, 'x')").bind(n * n, n) for n in range(100)])
    made = plan_partitioned_read(shop, "SELECT * FROM t WHERE b >= ? -- all;\n;", [10], 8, "", REGIONS)
    assert [one.region for one in made.partitions] == [*REGIONS] * 4
    assert made.columns == (
        TypedResultColumn("a", ColumnKind.INTEGER, 100, 99 * 99),
        TypedResultColumn("b", ColumnKind.INTEGER, 10, 99),
        TypedResultColumn("c", ColumnKind.TEXT),
    )
    assert sorted(rows_of(made, kept)) == [[n * n, n, "x"] for n in range(10, 100)]
    served = {
        kept.database(one.region).at(made.bookmark, anywhere=True).prepare("SELECT 1").all().meta.served_by
        for one in made.partitions
    }
    assert served == {"replica:shop:weur", "replica:shop:apac"}


@pytest.mark.slow
def test_a_write_in_between_is_seen_by_all_parts_or_none(shop: Database, kept: PythonSystem) -> None:
    shop.batch([shop.prepare("INSERT INTO t VALUES (?, 0, '')").bind(n) for n in range(200)])
    over = threading.Event()

    def write() -> None:
        database = kept.database()
        while not over.is_set():
            database.prepare("UPDATE t SET b = b + 1").run()

    writer = threading.Thread(target=write)
    writer.start()
    try:
        states: set[Value] = set()
        for _ in range(3):
            made = plan_partitioned_read(shop, "SELECT a, b FROM t", [], 5, "a", REGIONS)
            found = rows_of(made, kept)
            assert sorted(a for a, _ in found if isinstance(a, int)) == list(range(200))
            seen = {b for _, b in found}
            assert len(seen) == 1, Counter(b for _, b in found)
            states |= seen
        newest = shop.prepare("SELECT max(b) AS b FROM t").first("b")
    finally:
        over.set()
        writer.join()
    assert len(states) == 3, "nothing was written between the plans"
    assert newest not in states


def test_columns_of_one_name_are_told_apart_as_sqlite_does(shop: Database, kept: PythonSystem) -> None:
    shop.exec("INSERT INTO t VALUES (1, 2, 3), (2, 3, 4)")
    made = plan_partitioned_read(shop, "SELECT a, b AS a, c FROM t", [], 2, "a:1", REGIONS)
    assert read_partition(made, made.partitions[0], shop) == [("a", "a:1", "c"), (1, 2, "3")]
    assert rows_of(made, kept) == [[1, 2, "3"], [2, 3, "4"]]


def test_rows_without_a_number_belong_to_the_first_part(shop: Database, kept: PythonSystem) -> None:
    shop.exec("INSERT INTO t VALUES (1, NULL, NULL), (2, 1.5, 'x'), (3, 2, NULL), (4, NULL, 'y')")
    made = plan_partitioned_read(shop, "SELECT b, c FROM t", [], 3, "b", REGIONS)
    assert made.columns == (
        TypedResultColumn("b", ColumnKind.REAL, 1.5, 2),
        TypedResultColumn("c", ColumnKind.TEXT),
    )
    parts = [read_partition(made, part, kept.database())[1:] for part in made.partitions]
    assert sorted(map(repr, parts[0])) == ["(1.5, 'x')", "(None, 'y')", "(None, None)"]
    assert sum(map(len, parts)) == 4


def test_what_cannot_be_cut_or_typed_is_refused_before_a_row_is_read(shop: Database) -> None:
    shop.exec("INSERT INTO t VALUES (1, 'x', 'x'), (2, 3, 'y'), (3, 9e999, 'z')")
    with pytest.raises(ParameterError, match=r"several types \(integer and text\).*Use CAST"):
        plan_partitioned_read(shop, "SELECT a, b FROM t WHERE a < 3", [], 2, "", REGIONS)
    with pytest.raises(ParameterError, match="no column that contains only finite numbers"):
        plan_partitioned_read(shop, "SELECT c FROM t", [], 2, "", REGIONS)
    with pytest.raises(ParameterError, match=r"no column 'b' that .* these columns: a\."):
        plan_partitioned_read(shop, "SELECT a, CAST(b AS REAL) AS b FROM t", [], 2, "b", REGIONS)
    with pytest.raises(ParameterError, match="between 1 and 10,000"):
        plan_partitioned_read(shop, "SELECT a FROM t", [], 0, "", REGIONS)
    with pytest.raises(ParameterError, match="'b' mixes REAL values with integers that are too large"):
        plan_partitioned_read(
            shop, f"SELECT 0.5 AS b UNION SELECT {2**60} UNION SELECT 1e300", [], 2, "", REGIONS
        )


@pytest.mark.slow
def test_a_result_may_have_as_many_columns_as_sqlite_allows(shop: Database, kept: PythonSystem) -> None:
    columns = ", ".join(f"a AS c{number}" for number in range(2000))
    shop.exec("INSERT INTO t VALUES (1, 0, ''), (2, 0, '')")
    made = plan_partitioned_read(shop, f"SELECT {columns} FROM t", [], 2, "", REGIONS)
    assert rows_of(made, kept) == [[1] * 2000, [2] * 2000]


def test_one_part_needs_no_cold_storage_and_more_say_that_they_do(
    database: Database, served: PythonSystem
) -> None:
    database.exec("CREATE TABLE t (a, b); INSERT INTO t VALUES (1, 'x'), (NULL, 'y')")
    made = plan_partitioned_read(database, "SELECT * FROM t", [], 1, "", REGIONS)
    names, *rows = read_partition(made, made.partitions[0], served.database())
    found = rows_to_arrow_table(made.columns, names, rows)
    assert found.to_pydict() == {"a": [1, None], "b": ["x", "y"]}
    with pytest.raises(NotAllowed, match="without cold storage"):
        plan_partitioned_read(database, "SELECT * FROM t", [], 2, "", REGIONS)


def test_no_rows_are_one_part_with_all_columns(shop: Database, kept: PythonSystem) -> None:
    made = plan_partitioned_read(shop, "SELECT * FROM t", [], 4, "", REGIONS)
    assert len(made.partitions) == 1
    names, *rows = read_partition(made, made.partitions[0], kept.database())
    assert rows_to_arrow_table(made.columns, names, rows).to_pydict() == {"a": [], "b": [], "c": []}
