"""The upload that comes before a cluster stops."""

from types import SimpleNamespace

import pytest
from tests.support.cold_reading import cold_rows
from tests.support.registry import request_name

import raylite
from raylite.actors.cluster import final_upload
from raylite.actors.cluster.backend import RayConnection
from raylite.actors.cluster.final_upload import UploadOutcome, UploadReport
from raylite.actors.cluster.system import ClusterFile
from raylite.actors.startup.data_directory import DataDirectory
from raylite.client.process import process
from raylite.protocol.errors import Unreachable
from raylite.protocol.operations import DeleteDatabase
from raylite.router.background import background


@pytest.fixture(autouse=True)
def databases(tmp_path):
    with raylite.local(tmp_path, settings={"placement": "dedicated", "upload_seconds": 3600}):
        for name in ("a", "b"):
            database = raylite.connect(name, create=True)
            database.exec("CREATE TABLE t (n)")
            database.verify()
            database.exec("INSERT INTO t VALUES (1)")
        yield


def upload(path, before=None, *, closing=False):
    async def call(actor, method, *arguments, **options):
        if before is not None:
            await before(
                *(arguments[:2] if method == "call_guest" else (actor, request_name(method, arguments)))
            )
        return await process.peers.call(actor, method, *arguments, **options)

    registry_id = DataDirectory(path).read_contents().system_record.registry_id
    return background.run(
        final_upload.upload_awake_databases(call, registry_id, ["primary:a", "primary:b"], closing=closing)
    )


@pytest.mark.slow
def test_upload_covers_the_catalogue_and_every_database(tmp_path):
    assert upload(tmp_path) == UploadReport(UploadOutcome.COMPLETE)
    assert cold_rows(tmp_path) == {"a": [1], "b": [1]}
    raylite.connect("a").exec("INSERT INTO t VALUES (2)")


@pytest.mark.slow
def test_closing_includes_writes_during_the_upload_and_accepts_none_later(tmp_path):
    async def write(actor, method):
        if (actor, method) == ("primary:a", "quiesce"):
            await (await raylite.connect_async("a")).exec("INSERT INTO t VALUES (2)")
            late = await raylite.connect_async("late", create=True)
            await late.exec("CREATE TABLE t (n); INSERT INTO t VALUES (3)")

    database = raylite.connect("a")
    assert upload(tmp_path, write, closing=True) == UploadReport(UploadOutcome.COMPLETE)
    assert cold_rows(tmp_path) == {"a": [1, 2], "b": [1], "late": [3]}
    with pytest.raises(raylite.Error):
        database.exec("INSERT INTO t VALUES (4)", timeout=0.2)


@pytest.mark.slow
def test_database_deleted_during_the_upload_is_no_failure(tmp_path):
    calls = []

    async def delete(actor, _method):
        calls.append(actor)
        if actor == "primary:a" and calls.count(actor) == 2:
            await process.peers.registry.perform(DeleteDatabase(database="a"))

    assert upload(tmp_path, delete) == UploadReport(UploadOutcome.COMPLETE)


@pytest.mark.slow
@pytest.mark.parametrize(
    "broken", [("primary:a", "flush_to_cold_storage"), ("registry", "list_awake_primaries")]
)
def test_failure_is_named_and_holds_no_other_upload_back(tmp_path, monkeypatch, broken):
    called = set()

    async def fail(*call):
        called.add(call)
        if call == broken:
            raise Unreachable("the store", "it is down")

    monkeypatch.setattr(final_upload, "PRE_QUIESCE_UPLOAD_TIMEOUT_SECONDS", 1.0)
    report = upload(tmp_path, fail, closing=True)
    assert report.outcome is UploadOutcome.FAILED
    assert f"{broken[0]} (the store: it is down)" in str(report)
    assert {("primary:b", "flush_to_cold_storage"), ("registry", "flush_to_cold_storage")} <= called


def test_shutdown_completes_and_warns_when_the_upload_times_out(monkeypatch):
    monkeypatch.setattr(final_upload, "UPLOAD_SUBPROCESS_TIMEOUT_SECONDS", 0.0)
    embedded = SimpleNamespace(_join_info=ClusterFile("nowhere", "", ()), is_connected=True)
    monkeypatch.setattr(
        process.backend, "flush_to_cold_storage", lambda: RayConnection.flush_to_cold_storage(embedded)
    )
    with pytest.warns(RuntimeWarning, match=r"did not respond.*still in the followers' journals"):
        raylite.shutdown()
    assert process.settings is None
