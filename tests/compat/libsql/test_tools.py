"""What works with a tool on a local file works by URL, with the same rows."""

import libsql
import libsql_client
import pytest
import sqlalchemy as sa
from sqlalchemy import orm
from tests.compat.libsql.conftest import HERE, MODULES


@pytest.mark.parametrize("commands", ["push", "generate migrate"])
@pytest.mark.parametrize("dialect", ["turso", "sqlite"])
def test_drizzle_kit_changes_columns(targets, dialect, commands):
    def apply(target, version):
        for command in commands.split():
            target.node(
                MODULES / "drizzle-kit/bin.cjs", command, f"--config={HERE / 'drizzle.config.js'}",
                DIALECT=dialect, SCHEMA=str(HERE / "drizzle_schema.js"), VERSION=version,
            )  # fmt: skip

    def use(target):
        apply(target, "1")
        for rows in ("team (size) VALUES (2)", "member VALUES (1, 1), (2, 1)", "desk VALUES (2)"):
            target.execute(f"INSERT INTO {rows}")
        apply(target, "2")
        target.execute("INSERT INTO team DEFAULT VALUES")
        pragmas = "table_info(team)", "index_list(member)", "foreign_key_list(desk)"
        return target.rows("team", "member", "desk"), [target.execute(f"PRAGMA {one}") for one in pragmas]

    on_file, by_url = map(use, targets)
    assert by_url == on_file
    assert by_url[0] == {
        "team": [(1, "old", 2), (2, "new", None)],
        "member": [(1, 1), (2, 1)],
        "desk": [(2,)],
    }
    assert all(by_url[1])


def test_payload_changes_a_default(targets):
    def use(target):
        target.report("payload.js", DEFAULT="old")
        return target.report("payload.js", DEFAULT="new") | target.rows("posts", "posts_tags")

    on_file, by_url = map(use, targets)
    assert by_url == on_file
    assert (len(by_url["posts_tags"]), by_url["duplicate"]) == (4, ["ValidationError", "slug"])


@pytest.mark.parametrize("program", ["langchain.js", "mastra.js"])
def test_vector_store(targets, program):
    on_file, by_url = (target.report(program) for target in targets)
    assert by_url == [[[one, pytest.approx(score, abs=1e-6)] for one, score in found] for found in on_file]
    assert all(len(found) >= 3 for found in by_url)
    assert targets[1].rows("notes") == targets[0].rows("notes")


class Base(orm.DeclarativeBase):
    id: orm.Mapped[int] = orm.mapped_column(primary_key=True)


class Member(Base):
    __tablename__ = "member"
    team_id: orm.Mapped[int] = orm.mapped_column(sa.ForeignKey("team.id"), index=True)


class Team(Base):
    __tablename__ = "team"
    name: orm.Mapped[str] = orm.mapped_column(unique=True)
    members: orm.Mapped[list[Member]] = orm.relationship()


def test_sqlalchemy_libsql(targets):
    def use(target):
        url = target.url.replace("http:", "sqlite+libsql:").replace("file:", "sqlite+libsql:///")
        engine = sa.create_engine(url, connect_args={"auth_token": target.token})
        Base.metadata.create_all(engine)
        with orm.Session(engine) as session:
            # By URL, the driver closes its stream after a SAVEPOINT outside a transaction.
            session.execute(sa.text("BEGIN"))
            with session.begin_nested():
                session.add(Team(name="kept", members=[Member(), Member()]))
            session.commit()
            session.add(Team(name="outer"))
            with pytest.raises(ValueError, match="UNIQUE"), session.begin_nested():
                session.add(Team(name="kept"))
            session.commit()
            session.execute(sa.delete(Member))
            session.rollback()
        inspector = sa.inspect(engine)
        schema = (
            inspector.get_table_names(),
            inspector.get_foreign_keys("member"),
            inspector.get_indexes("member"),
        )
        engine.dispose()
        return target.rows("team", "member"), schema

    on_file, by_url = map(use, targets)
    assert by_url == on_file
    assert [len(rows) for rows in by_url[0].values()] == [2, 2]


def test_python_libsql_client(targets):
    row = (2**63 - 1, 0.5, "é😀", b"\0\xff")

    def use(target):
        with libsql_client.create_client_sync(target.url, auth_token=target.token) as client:
            client.execute("CREATE TABLE t (id INTEGER PRIMARY KEY, r, s, b)")
            client.batch(
                [("INSERT INTO t VALUES (?, ?, ?, ?)", row), ("INSERT INTO t (id) VALUES (:id)", {"id": 1})]
            )
            duplicate = "INSERT INTO t (id) VALUES (1)"
            with pytest.raises(libsql_client.LibsqlError, match="UNIQUE"):
                client.batch(["DELETE FROM t WHERE id > 1", duplicate])
            with pytest.raises(libsql_client.LibsqlError, match="UNIQUE"):
                client.execute(duplicate)
            return [one.astuple() for one in client.execute("SELECT * FROM t")]

    assert [*map(use, targets)] == [[(1, None, None, None), row]] * 2


def test_python_libsql_with_its_own_dialect(targets):
    statements = [
        "CREATE TABLE t (id INTEGER PRIMARY KEY, name TEXT, e FLOAT32(2))",
        "ALTER TABLE t ALTER COLUMN name TO name TEXT NOT NULL DEFAULT 'x' CHECK (name <> '')",
        "CREATE INDEX near ON t (libsql_vector_idx(e, 'metric=l2')) WHERE id > 1",
        "INSERT INTO t (e) VALUES (vector('[2,1]')), (vector('[20,10]')), (vector('[.1,1e-7]')), (NULL)",
        "SELECT sql FROM sqlite_schema WHERE name = 't'",
        "SELECT t.*, vector_extract(e) FROM vector_top_k('near', '[2,1]', 5) JOIN t USING (id)",
    ]

    def use(target):
        connection = libsql.connect(target.url, auth_token=target.token, isolation_level=None)
        results = [connection.execute(sql).fetchall() or [] for sql in statements]
        connection.close()
        return results

    on_file, by_url = map(use, targets)
    assert by_url == on_file
    assert [row[0] for row in by_url[-1]] == [3, 2]
