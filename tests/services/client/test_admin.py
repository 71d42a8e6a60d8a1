"""Every administrative operation, through both implementations of `Admin`."""

import time
from itertools import count

import pytest
from msgspec.structs import replace
from tests.support.http_server import local_gateway
from tests.support.registry import intercept

import raylite
from raylite.actors.registry.lifecycle.relocation import Relocator
from raylite.client.catalogue import choose_admin
from raylite.protocol import operations as ops
from raylite.protocol.errors import NotPrimary
from raylite.protocol.hosting import PlacementMode
from raylite.router.background import background
from raylite.runtime.ports.registry import LookUp

_numbers = count()
CHECKS = {}


@pytest.fixture(scope="module")
def gateway():
    with local_gateway() as made:
        yield made


@pytest.fixture(params=["by registry", "by URL"])
def admin(request, gateway):
    url, tokens = gateway
    return choose_admin(url, tokens["admin"])[0] if request.param == "by URL" else choose_admin("")[0]


@pytest.fixture
def send(admin):
    return lambda operation: background.run(admin.send(operation), 100)


@pytest.fixture
def db(gateway):
    made = raylite.connect(f"db-{next(_numbers):03}", create=True)
    made.exec("CREATE TABLE t (n); INSERT INTO t VALUES (1)")
    return made


def rows(name):
    return raylite.connect(name).execute("SELECT n FROM t").rows


def checks(kind):
    return lambda check: CHECKS.setdefault(kind, check)


@checks(ops.CreateDatabase)
def create(send, db):
    operation = ops.CreateDatabase(f"{db.name}-new", "", "disabled", PlacementMode.DEDICATED, "region")
    created = send(operation)
    for info in (created, raylite.connect(operation.name).info()):
        assert (info.database_id, info.name, info.replicas) == (created.database_id, operation.name, ())
        assert (info.replication, info.placement, info.durability) == ("disabled", "dedicated", "region")
    assert send(ops.CreateDatabase(f"{db.name}-listed", replication="local")).replication == "local"
    with pytest.raises(raylite.DatabaseExists):
        send(operation)
    with pytest.raises(raylite.InvalidName):
        send(ops.CreateDatabase("no/name"))


@checks(ops.ListDatabases)
def list_databases(send, db):
    for letter in "cab":
        raylite.create_database(f"{db.name}-{letter}")

    def names(pattern, **options):
        page = send(ops.ListDatabases(db.name + pattern, **options))
        return [one.name.removeprefix(db.name) for one in page.databases], page.total

    assert names("*") == (["", "-a", "-b", "-c"], 4)
    assert names("-[ac]") == (["-a", "-c"], 2)
    assert names("*", after=f"{db.name}-a", limit=1) == (["-b"], 4)
    assert names("*", offset=2) == (["-b", "-c"], 4)
    assert names("*", awake=True) == ([""], 1)
    (listed,) = send(ops.ListDatabases(db.name)).databases
    assert listed == replace(db.info(), actors=(), survives=listed.survives)


@checks(ops.ListSizes)
def list_sizes(send, db):
    db.set_limits(max_bytes=10_000)
    large = db.fork(f"{db.name}-large")
    large.set_limits(max_bytes=1_000_000)
    large.execute("INSERT INTO t VALUES (zeroblob(50000))")
    idle = raylite.create_database(f"{db.name}-idle")
    db.usage()  # collects the sizes
    expected = ops.DatabaseSize(large.name, idle.region, False, large.usage().size_bytes, 1_000_000)
    assert send(ops.ListSizes(f"{db.name}*", limit=1, offset=2)) == ops.SizePage((expected,), 3)

    def names(*order):
        return [one.name for one in send(ops.ListSizes(f"{db.name}*", *order)).databases]

    assert (
        names("size_bytes", True)
        == names("max_bytes", True)
        == names("used")
        == [large.name, db.name, idle.name]
    )
    assert names("size_bytes") == names("used", True) == [db.name, large.name, idle.name]
    assert send(ops.ListSizes(idle.name)).databases == (
        ops.DatabaseSize(idle.name, idle.region, True, None, None),
    )
    with pytest.raises(raylite.ParameterError):
        ops.ListSizes(limit=-1)


@checks(ops.ListQueries)
def list_queries(send, db):
    with db.transaction() as transaction:
        transaction.execute("DELETE FROM t")
        assert [one.actor for one in send(ops.ListQueries(db.name)).queries] == [f"primary:{db.name}"]
        assert send(ops.ListQueries("no-such-*")).queries == []


@checks(ops.CancelQuery)
def cancel_query(send, db):
    (transaction := db.transaction()).execute("DELETE FROM t")
    [running] = send(ops.ListQueries(db.name)).queries
    assert send(ops.CancelQuery(running.query_id)).sql == running.sql
    with pytest.raises(raylite.TransactionLost):
        transaction.commit()
    with pytest.raises(raylite.QueryNotFound):
        send(ops.CancelQuery(running.query_id))


@checks(ops.DeleteDatabase)
def delete(send, db):
    assert send(ops.DeleteDatabase(database=db.name)) is None
    assert db.name not in raylite.list_databases()


@checks(ops.RenameDatabase)
def rename(send, db):
    assert send(ops.RenameDatabase(f"{db.name}-new", database=db.name)).name == f"{db.name}-new"
    assert rows(f"{db.name}-new") == [(1,)]


@checks(ops.EraseDatabase)
def erase(send, db):
    database_id = db.info().database_id
    assert send(ops.EraseDatabase(database=db.name)) == raylite.Erasure(
        db.name, database_id, is_complete=True
    )
    assert raylite.list_databases(db.name) == raylite.list_deleted_databases(db.name) == []


@checks(ops.ListDeletedDatabases)
def list_deleted(send, db):
    ids = []
    for _ in range(2):
        ids.append(raylite.connect(db.name, create=True).info().database_id)
        raylite.delete_database(db.name)
    (first,) = send(ops.ListDeletedDatabases(db.name, limit=1)).databases
    (second,) = send(ops.ListDeletedDatabases(db.name, first.name, first.database_id)).databases
    assert [first.database_id, second.database_id] == sorted(ids)
    assert send(ops.ListDeletedDatabases(db.name, db.name)).databases == ()


@checks(ops.UndeleteDatabase)
def undelete(send, db):
    former = db.info().database_id
    raylite.delete_database(db.name)
    assert send(ops.UndeleteDatabase(database=db.name)).database_id != former
    raylite.delete_database(db.name)
    assert send(ops.UndeleteDatabase(f"{db.name}-back", database=former)).name == f"{db.name}-back"
    assert rows(f"{db.name}-back") == [(1,)]


@checks(ops.SetReadReplication)
def set_read_replication(send, db):
    for mode, replicas in (("disabled", ()), ("auto", ("local",))):
        assert send(ops.SetReadReplication(mode, database=db.name)).replicas == replicas
        assert (db.info().replication, db.info().replicas) == (mode, replicas)


@checks(ops.GetBookmark)
def get_bookmark(send, db):
    time.sleep(0.05)
    between = time.time_ns() // 1000
    time.sleep(0.05)
    db.execute("INSERT INTO t VALUES (2)")
    bookmark = send(ops.GetBookmark(between, database=db.name))
    assert db.at(bookmark).execute("SELECT n FROM t").rows == [(1,)]


@checks(ops.Restore)
def restore(send, db):
    before = db.span().newest
    db.execute("DELETE FROM t")
    restored = send(ops.Restore(before, database=db.name))
    assert rows(db.name) == [(1,)]
    assert send(ops.Restore(restored.undo, database=db.name)).bookmark > restored.bookmark
    assert rows(db.name) == []


@checks(ops.GetStatus)
def get_status(send, db):
    info = send(ops.GetStatus(database=db.name))
    assert (info.actors[0].actor, info.survives) == (f"primary:{db.name}", db.info().survives)
    assert abs(info.created_us / 1e6 - time.time()) < 100


@checks(ops.ListCommits)
def list_commits(send, db):
    before = db.span().newest
    db.execute("DELETE FROM t")
    (commit,) = send(ops.ListCommits(limit=1, database=db.name)).commits
    assert (commit.previous, commit.bookmark) == (before, db.span().newest)


@checks(ops.Diff)
def diff(send, db):
    before = db.span().newest
    db.execute("DELETE FROM t")
    (table,) = send(ops.Diff(before, db.span().newest, database=db.name)).tables
    assert (table.table, table.deleted, table.rows[0].after) == ("t", 1, None)


@checks(ops.Undo)
def undo(send, db):
    before = db.span().newest
    db.execute("DELETE FROM t")
    operation = ops.Undo(before, db.span().newest, database=db.name)
    assert send(operation).bookmark == db.span().newest
    with pytest.raises(raylite.errors.UndoConflict, match="'t'"):
        send(operation)
    assert rows(db.name) == [(1,)]


@checks(ops.StartReplicas)
def start_replicas(send, db):
    assert [*send(ops.StartReplicas(database=db.name)).bookmarks] == ["local"]
    assert db.info().on_demand == ()


@checks(ops.GetSpan)
def get_span(send, db):
    span = send(ops.GetSpan(database=db.name))
    assert span.oldest < span.newest == db.span().newest


@checks(ops.GetUsage)
def get_usage(send, db):
    assert send(ops.GetUsage(database=db.name)).total.write_queries == 2
    assert send(ops.GetUsage(until="2020-01-01T00:00:00+00:00", database=db.name)).hours == ()


@checks(ops.ListUsage)
def list_usage(send, db):
    raylite.create_database(f"{db.name}-idle")
    found = [(one.database, one.total.write_queries) for one in send(ops.ListUsage(f"{db.name}*"))]
    assert found == [(db.name, 2), (f"{db.name}-idle", 0)]


@checks(ops.Fork)
def fork(send, db):
    before = db.span().newest
    db.execute("DELETE FROM t")
    operation = ops.Fork(f"{db.name}-fork", before, PlacementMode.DEDICATED, database=db.name)
    forked = send(operation)
    info = raylite.connect(forked.name).info()
    assert (info.database_id, info.placement) == (forked.uuid.replace("-", ""), "dedicated")
    assert rows(forked.name) == [(1,)]
    with pytest.raises(raylite.DatabaseExists):
        send(operation)


@checks(ops.Verify)
def verify(send, db):
    verified = send(ops.Verify(database=db.name))
    assert (verified, verified.problems) == (db.verify(), ())


@checks(ops.SetPlacement)
def set_placement(send, db):
    assert send(ops.SetPlacement(PlacementMode.DEDICATED, database=db.name)) is None
    assert db.info().placement == "dedicated"


@checks(ops.SetLocation)
def set_location(send, db):
    assert send(ops.SetLocation(durability="region", database=db.name)) is None
    assert db.info().durability == "region"
    with pytest.raises(raylite.InvalidName, match="no usable node"):
        send(ops.SetLocation("mars", database=db.name))


@checks(ops.SetLimits)
def set_limits(send, db):
    send(ops.SetLimits({"max_bytes": 1 << 20, "protected": True}, database=db.name))
    changed = send(ops.SetLimits({"max_bytes": None, "read_only": True}, database=db.name))
    assert changed == db.info().limits == raylite.DatabaseLimits(None, True, True)


@checks(ops.CreateToken)
def create_token(send, db):
    created = send(ops.CreateToken(db.name, "read", 1, database=db.name))
    assert (created.name, created.scope, created.database) == (db.name, "read", db.name)
    assert raylite.list_tokens(db.name)[0].expires == created.expires > created.created


@checks(ops.ListTokens)
def list_tokens(send, db):
    c, a, b = (raylite.create_token(f"{db.name}-{letter}", "read", db.name).name for letter in "cab")
    assert [one.name for one in send(ops.ListTokens(database=db.name))] == [a, b, c]
    assert [one.name for one in send(ops.ListTokens(a, 1))] == [b]


@checks(ops.RevokeToken)
def revoke_token(send, db):
    raylite.create_token(db.name, "read")
    with pytest.raises(raylite.NotAllowed, match="unknown token"):
        send(ops.RevokeToken(db.name, database=db.name))
    assert send(ops.RevokeToken(db.name)) is None
    assert db.name not in [one.name for one in raylite.list_tokens()]


@checks(ops.GetAccess)
def get_access(send, db):
    for grant in (send(ops.GetAccess()), send(ops.GetAccess(database=db.name))):
        assert (grant.scope, grant.database) == ("admin", "")


@pytest.mark.slow
@pytest.mark.parametrize("kind", ops.admin_operations(), ids=lambda kind: kind.__name__)
def test_operation(kind, send, db):
    CHECKS[kind](send, db)


def operations_on(db):
    """Return one operation of each kind that concerns an existing database."""
    bookmark = db.span().newest
    found = [
        *(kind() for kind in (ops.DeleteDatabase, ops.GetStatus, ops.GetSpan, ops.GetUsage, ops.Verify)),
        ops.EraseDatabase(),
        ops.StartReplicas(),
        ops.RenameDatabase(f"{db.name}-new"),
        ops.SetReadReplication("disabled"),
        ops.GetBookmark(time.time_ns() // 1000),
        ops.Restore(bookmark),
        ops.ListCommits(),
        ops.Diff(bookmark, bookmark),
        ops.Undo(bookmark, bookmark),
        ops.Fork(f"{db.name}-fork"),
        ops.SetPlacement(PlacementMode.DEDICATED),
        ops.SetLocation(durability="region"),
        ops.SetLimits({"read_only": True}),
    ]
    assert {*map(type, found), ops.UndeleteDatabase} == {one for one in CHECKS if one.rule.on_database}
    return [replace(one, database=db.name) for one in found]


@pytest.mark.slow
def test_operation_on_a_missing_database_says_so(send, db):
    for operation in (*operations_on(db), ops.UndeleteDatabase()):
        for name in ("missing", "../../missing", ""):
            with pytest.raises(raylite.DatabaseNotFound):
                send(replace(operation, database=name))


@pytest.mark.slow
def test_operation_spares_the_next_database_of_the_name(send, db):
    former = db.info().database_id
    operations = operations_on(db)
    raylite.delete_database(db.name)
    successor = raylite.connect(db.name, create=True)
    successor.exec("CREATE TABLE t (n)")
    before = replace(successor.info(), actors=())
    for operation in operations:
        with pytest.raises(raylite.DatabaseNotFound):
            send(replace(operation, database_id=former))
    assert replace(successor.info(), actors=()) == before
    assert (raylite.list_databases(f"{db.name}*"), rows(db.name)) == ([db.name], [])


@pytest.fixture
def faults(monkeypatch):
    """The errors that the registry's next operations raise. It performs one that ends in `Unreachable`."""
    errors = []

    async def faulty(perform, operation):
        if errors and not isinstance(errors[0], raylite.Unreachable):
            raise errors.pop(0)
        result = await perform(operation)
        if errors:
            raise errors.pop(0)
        return result

    intercept(monkeypatch, ops.AdminOperation, faulty)
    return errors


LOST = raylite.Unreachable("the registry", "no response")


@pytest.mark.slow
def test_repeatable_change_is_retried(send, db, faults):
    faults.append(LOST)
    assert send(ops.SetLimits({"protected": True}, database=db.name)).protected
    assert not faults


@pytest.mark.slow
def test_refused_retry_does_not_deny_the_first_attempt(send, db, faults, monkeypatch):
    monkeypatch.setattr(ops.SetLimits, "seconds", 1.0)
    faults.extend([LOST, *[raylite.Overloaded("the registry", 1)] * 100])
    with pytest.raises(raylite.OutcomeUnknown):
        send(ops.SetLimits({"protected": True}, database=db.name))
    assert db.info().limits.protected


def test_erasure_is_repeated_after_a_lost_response_and_spares_a_namesake(send, db, monkeypatch):
    async def lose_response(perform, operation):
        report = await perform(operation)
        if not namesakes:
            namesakes.append(await perform(ops.CreateDatabase(db.name)))
            raise LOST
        return report

    database_id, namesakes = db.info().database_id, []
    intercept(monkeypatch, ops.EraseDatabase, lose_response)
    assert send(ops.EraseDatabase(database=db.name)).database_id == database_id
    assert raylite.list_databases(db.name) == [db.name]


def test_refusal_of_a_repeated_erasure_does_not_deny_the_first_attempt(send, db, faults):
    faults.extend([LOST, raylite.NotAllowed("changing a replaced system", "")])
    with pytest.raises(raylite.OutcomeUnknown):
        send(ops.EraseDatabase(database=db.name))
    assert not raylite.list_databases(db.name)


def test_rename_is_repeated_after_a_lost_response(send, db, faults):
    name, database_id = db.name, db.info().database_id
    faults.append(LOST)
    renamed = send(ops.RenameDatabase(f"{name}-new", database=name))
    assert (renamed.name, renamed.database_id) == (f"{name}-new", database_id)
    assert not faults


@pytest.mark.parametrize("error", [LOST, NotPrimary("registry", 0)], ids=["busy", "replaced"])
def test_change_waits_for_a_slow_lookup(send, db, monkeypatch, error):
    async def respond_late(perform, operation):
        if not late:
            late.append(operation)
            raise error
        return await perform(operation)

    late = []
    monkeypatch.setattr("raylite.gateway.databases.REGISTRY_PATIENCE", {})  # a query would have given up
    intercept(monkeypatch, LookUp, respond_late)
    assert send(ops.CreateToken(f"for-{db.name}", "read", database=db.name)).database == db.name
    assert late


def test_other_change_is_not_retried(send, db, faults):
    faults.extend([LOST, LOST])
    with pytest.raises(raylite.OutcomeUnknown, match=f"{db.name}-new"):
        send(ops.CreateDatabase(f"{db.name}-new"))
    assert len(faults) == 1


@pytest.mark.slow
def test_opened_handle_works(admin, db):
    router, own = background.run(admin.open(db.name, database_id := db.info().database_id))
    opened = raylite.Database(raylite.AsyncDatabase(router, database_id, own))
    assert (opened.execute("SELECT n FROM t").rows, opened.info().name) == ([(1,)], db.name)


@pytest.mark.slow
@pytest.mark.parametrize("by_url", [False, True])
def test_python_creates_undeletes_and_switches_replication(gateway, by_url):
    name = f"python-{by_url}"
    target, token = (f"{gateway[0]}/db/{name}", gateway[1]["admin"]) if by_url else (name, None)
    assert raylite.create_database(target, replication="disabled", token=token).replicas == ()
    database = raylite.connect(target, token=token)
    database.exec("CREATE TABLE t (n); INSERT INTO t VALUES (1)")
    database.set_read_replication(True)
    assert database.info().replicas == ("local",)
    with pytest.raises(raylite.ParameterError, match="True or False"):
        database.set_read_replication("disabled")
    raylite.delete_database(target, token=token)
    assert raylite.undelete_database(target, token=token).name == name
    assert rows(name) == [(1,)]


@pytest.mark.slow
def test_status_by_url_names_no_directory_of_the_server(gateway, db, monkeypatch):
    monkeypatch.setattr(Relocator, "step_and_problem", lambda *_: ("", "cannot write /srv/secret/file.db"))
    assert "/srv/secret" in db.info().move_problem
    problem = raylite.connect(f"{gateway[0]}/db/{db.name}", token=gateway[1]["read"]).info().move_problem
    assert "cannot write" in problem
    assert "secret" not in problem
