import pytest
from hypothesis import given
from hypothesis import strategies as st

from raylite.protocol.sql.abbreviation import abbreviate, text_for_log, text_for_statistics

COLUMNS = ", ".join(f'"page"."column_{n}"' for n in range(80))
SHORT = '"page"."column_0", /* ... */ "page"."column_79"'


@pytest.mark.parametrize(
    "template",
    [
        "SELECT {0} FROM page WHERE a IN (?, ?, ?) ORDER BY a, b, c",
        "SELECT {0} FROM page GROUP BY {0} HAVING count(*) > ?",
        "SELECT count(*) FROM (SELECT {0} FROM page WHERE live) AS subquery",
        "WITH p AS (select {0} from page) SELECT a, b FROM p",
        "DELETE FROM page WHERE id = ? RETURNING {0}",
    ],
)
def test_long_lists_are_shortened_and_the_end_is_kept(template):
    assert text_for_statistics(template.format(COLUMNS)) == template.format(SHORT)


def test_statement_that_fits_is_unchanged():
    assert abbreviate(f"SELECT {COLUMNS}", 2000) == f"SELECT {COLUMNS}"


def test_statement_without_a_list_loses_its_middle():
    assert abbreviate("SELECT " + "a + " * 99 + "b FROM t", 25) == "SELECT a + ... + b FROM t"


@pytest.mark.parametrize(
    ("sql", "logged"),
    [
        ("SELECT a\n FROM t /* secret */ WHERE b = 'secret' -- secret", "SELECT a FROM t WHERE b = ?"),
        ('SELECT "t"."a" FROM "t" WHERE b = "secret"', 'SELECT "t"."a" FROM "t" WHERE b = ?'),
        ('SELECT a IS DISTINCT FROM "secret"', "SELECT a IS DISTINCT FROM ?"),
        ("INSERT INTO t VALUES (7, x'ab'); secret", "INSERT INTO t VALUES (?, ?); /* ... */"),
        ("ALTER TABLE t ADD a DEFAULT secret", "ALTER ..."),
    ],
)
def test_log_has_no_value(sql, logged):
    assert text_for_log(sql) == logged


@pytest.mark.parametrize(
    ("sql", "stored"),
    [
        ("-- secret\nSELECT a/* secret */FROM t; -- secret", "SELECT a FROM t"),
        ('INSERT INTO "t" ("a", "b") VALUES ("secret", x\'ab\')', 'INSERT INTO "t" ("a", "b") VALUES (?, ?)'),
        ('UPDATE "t" SET "a" = "secret", "b" = f(a, "secret")', 'UPDATE "t" SET "a" = ?, "b" = f(a, ?)'),
        ('SELECT "secret" AS "a" FROM json_each("secret")', 'SELECT ? AS "a" FROM json_each(?)'),
        ('SELECT a FROM t JOIN u ON "secret" IN (a, b)', "SELECT a FROM t JOIN u ON ? IN (a, b)"),
        ('SELECT a FROM t ORDER BY "secret" = a, a = "secret"', "SELECT a FROM t ORDER BY ? = a, a = ?"),
        ('SELECT conflict, with, "secret" FROM t', "SELECT conflict, with, ? FROM t"),
        ('WITH "w" ("a") AS (VALUES ("secret")) SELECT 1', 'WITH "w" ("a") AS (VALUES (?)) SELECT ?'),
        ("/* raylite ui */ SELECT a /* secret */", "/* raylite ui */ SELECT a"),
        ("CREATE TABLE t (a); secret", "CREATE TABLE t ...; /* ... */"),
        ('CREATE INDEX "i" ON "t" (a) WHERE b = "secret"', 'CREATE INDEX "i" ON "t" ...'),
        ("; DELETE FROM t; secret isn't SQL", "DELETE FROM t; /* ... */"),
        ('ALTER TABLE "t" ADD a DEFAULT secret', 'ALTER TABLE "t" ADD a ...'),
        ('CREATE VIEW v AS SELECT "secret"', "CREATE VIEW v AS SELECT ?"),
        ("PRAGMA user_version = secret", "PRAGMA user_version ..."),
    ],
)
def test_statistics_have_no_value(sql, stored):
    assert text_for_statistics(sql) == stored


@pytest.mark.parametrize(
    "sql",
    [
        'SELECT "t"."a", "b" FROM "t", "u" "v" WHERE "b" = ? AND "c" IS NULL AND "d" IN (?, ?) ORDER BY "e" DESC, "f"',
        'INSERT INTO "t" ("a") VALUES (?) ON CONFLICT ("b") DO UPDATE SET "c" = "c" + ? RETURNING "a"',
        'SELECT count(*) AS "n"\n  FROM "t" JOIN "u" USING ("id") GROUP BY "a" HAVING "n" > :least',
    ],
)
def test_statistics_keep_quoted_names(sql):
    assert text_for_statistics(sql) == sql


PIECES = ["(", ")", ",", "FROM", "a" * 90, COLUMNS, "'§, (§'' FROM §'", f"'{'§, ' * 400}'", "/* ' §, */"]


@given(st.sampled_from(["SELECT", "INSERT"]), st.lists(st.sampled_from(PIECES), max_size=60))
def test_no_cut_exposes_a_string_or_exceeds_the_length(keyword, pieces):
    sql = " ".join([keyword, *pieces])
    for text, length in (text_for_statistics(sql), 1000), (text_for_log(sql), 300):
        assert "§" not in text
        assert len(text) <= length
