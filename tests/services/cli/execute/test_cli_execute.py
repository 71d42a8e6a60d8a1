"""`raylite execute`, and loading and exporting a table on the command line."""

import gzip
import json
import re

import pytest
from tests.support.local_cli import cli, refusal

import raylite

JOIN = "SELECT 4711 AS id, 'ada' AS name, 4712 AS id"
NUMBERS = "WITH RECURSIVE c(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM c WHERE i < 3000) SELECT i FROM c"


@pytest.fixture(scope="module")
def system():
    with raylite.local(settings={"result_rows": 1000}):
        yield raylite.connect("shop", create=True)


@pytest.fixture
def shop(system):
    system.exec("DROP TABLE IF EXISTS t; DROP TABLE IF EXISTS u; CREATE TABLE t(a UNIQUE)")
    return system


def values(database):
    return [a for (a,) in database.execute("SELECT a FROM t ORDER BY a")]


@pytest.mark.slow
def test_rows_beyond_the_limit_of_a_result_are_streamed(shop, tmp_path):
    assert "over the limit" in refusal("execute", "shop", NUMBERS, "--json")
    (tmp_path / "query.sql").write_text(NUMBERS)
    for arguments in (
        [NUMBERS],
        ["-c", f"SELECT 1 WHERE 0; {NUMBERS}"],
        ["--file", tmp_path / "query.sql"],
        [NUMBERS, "--session", "first-primary"],
        [NUMBERS, "--at", shop.span().newest],
    ):
        result = cli("execute", "shop", *arguments, "--mode", "csv", "--no-header")
        assert result.stdout.split() == [str(number) for number in range(1, 3001)]
        assert "0 rows changed" in result.stderr


def test_table_shows_null_and_escapes_values_names_and_errors(shop):
    printed = cli("execute", "shop", "SELECT NULL AS \"\x1b[1m\", char(27) || '[31m' AS b").stdout
    assert printed.splitlines()[:3:2] == [r"\x1b[1m | b", r"NULL    | \x1b[31m"]
    assert r"no such table: \x1b[2J" in refusal("execute", "shop", 'SELECT * FROM "\x1b[2J"')


def test_table_shows_columns_that_share_a_name(shop):
    for options in ([], ["--session", "first-primary"], ["--at", shop.span().newest]):
        printed = cli("execute", "shop", "--command", JOIN, *options).stdout
        assert re.findall(r"\w+", printed)[:6] == ["id", "name", "id", "4711", "ada", "4712"]


def test_json_adds_rows_by_position_when_columns_share_a_name(shop):
    result = cli("execute", "shop", "--command", f"{JOIN}; SELECT 1 AS a", "--json")
    shared, unique = json.loads(result.stdout)
    assert (shared["columns"], shared["rows"]) == (["id", "name", "id"], [[4711, "ada", 4712]])
    assert shared["results"] == [{"id": 4712, "name": "ada"}]
    assert set(unique) == {"results", "success", "meta"}
    assert result.stderr.count("share a name") == 1


def test_vacuum_runs(shop):
    assert "1 statement" in cli("execute", "shop", "--command", "VACUUM;").stdout


def test_begin_and_commit_make_one_transaction(shop):
    assert "UNIQUE" in refusal(
        "execute", "shop", "BEGIN; INSERT INTO t VALUES (1); INSERT INTO t VALUES (1); END"
    )
    assert "without COMMIT" in refusal("execute", "shop", "INSERT INTO t VALUES (1); BEGIN; SELECT 1")
    assert values(shop) == []
    printed = cli("execute", "shop", "BEGIN; INSERT INTO t VALUES (2); SELECT a + 5 FROM t; COMMIT;").stdout
    assert printed.splitlines()[2].split() == ["7"]


def test_file_is_one_transaction_and_prints_its_rows(shop, tmp_path):
    path = tmp_path / "input.sql"
    inserts = "".join(f"INSERT INTO t VALUES ({number});\n" for number in range(1200))
    path.write_text(f"{inserts}INSERT INTO t VALUES (0);")
    assert "line 1201 of" in refusal("execute", "shop", "--file", path)
    assert values(shop) == []
    path.write_bytes(gzip.compress(f"BEGIN;{inserts}COMMIT;SELECT max(a) FROM t".encode("utf-16")))
    printed = cli("execute", "shop", "--file", path).stdout
    assert "1199" in printed
    assert "1,200 rows changed" in printed


def test_comment_that_ends_in_a_carriage_return_hides_no_write_after_a_query(shop, tmp_path):
    (tmp_path / "input.sql").write_bytes(b"SELECT 1;\r-- rows\rINSERT INTO t VALUES (1);")
    cli("execute", "shop", "--file", tmp_path / "input.sql")
    assert values(shop) == [1]


def test_timeout_reaches_the_client(shop, tmp_path):
    path = tmp_path / "input.sql"
    path.write_text("DELETE FROM t")
    for command, *arguments in (
        ["execute", "SELECT 1"],
        ["execute", "DELETE FROM t; SELECT 1"],
        ["execute", "BEGIN; DELETE FROM t; COMMIT"],
        ["execute", "--file", path],
        ["import", "--file", path],
    ):
        assert "the timeout argument" in refusal(command, "shop", *arguments, "--timeout", "1e9")


@pytest.mark.parametrize(
    "sql", ["SELECT * FROM t", "PRAGMA foreign_keys=OFF; INSERT INTO t VALUES (?)", "SELEC 1"]
)
def test_misspelled_name_creates_no_database(shop, sql):
    assert "Did you mean 'shop'?" in refusal("execute", "shpo", sql)
    assert "shpo" not in raylite.list_databases()


def test_creating_a_database_is_reported(shop):
    arguments = ("execute", "other", "CREATE TABLE IF NOT EXISTS t(a DEFAULT (uuid4())); SELECT * FROM t")
    assert "Created the database 'other'" in cli(*arguments).stderr
    assert not cli(*arguments).stderr


def test_advice_fits_the_command(shop, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    assert "raylite create" not in refusal("delete", "missing", "--yes")
    assert "raylite export shop" in cli("backup", "shop", status=2).stderr
    assert not (tmp_path / "shop").exists()


def test_failed_migration_names_those_that_stay_applied(shop, tmp_path):
    (tmp_path / "0001_a.sql").write_text("INSERT INTO t VALUES (1);")
    (tmp_path / "0002_b.sql").write_text("INSERT INTO t VALUES (1);")
    message = refusal("migrations", "apply", "shop", "--folder", tmp_path)
    assert "stay applied: 0001_a.sql" in message
    assert "0002_b.sql" in message


def test_table_is_loaded_and_exported(shop, tmp_path):
    source, target = tmp_path / "prices.txt", tmp_path / "out"
    source.write_bytes("Preise\na=b;name;price\n7;=café;1,5\n".encode("cp1252"))
    options = "--format csv --encoding cp1252 --delimiter ; --decimal , --skip-lines 1 --type a=b=text"
    result = cli("import", "shop", "--file", source, "--table", "u", *options.split(), "--json")
    assert json.loads(result.stdout)["columns"] == {"a=b": "TEXT", "name": "TEXT", "price": "REAL"}
    assert shop.execute("SELECT * FROM u").rows == [("7", "=café", 1.5)]
    cli("export", "shop", "--output", target, "--table", "u", "--format", "csv", "--escape-formulas")
    assert "'=café" in target.read_text(encoding="utf-8-sig")
    assert "--table" in cli("import", "shop", "--file", source, "--no-header", status=2).stderr


def test_small_compressed_file_can_have_a_long_insert(shop, tmp_path):
    sql = f"INSERT INTO t VALUES (length('{'x' * 1_100_000}'));"
    (tmp_path / "long.sql.gz").write_bytes(gzip.compress(sql.encode()))
    cli("execute", "shop", "--file", tmp_path / "long.sql.gz")
    assert values(shop) == [1_100_000]
