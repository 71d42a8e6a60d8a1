"""Jurisdictions and encryption through the public interfaces of a local system."""

import json
import urllib.request
from functools import partial

import msgspec
import pytest
from tests.support.http_server import new_token, serving
from tests.support.local_cli import cli, refusal
from tests.support.marked_rows import MARKER, files_with_marker, filled

import raylite
from raylite import http
from raylite.actors.cluster import ray_calls
from raylite.actors.cold import connections
from raylite.actors.cold.node_check import probe_cold_storage
from raylite.actors.startup.cold_location import claim_cold_storage
from raylite.actors.startup.data_directory import DataDirectory
from raylite.cli.lifecycle import cluster
from raylite.client import lifecycle
from raylite.client.process import process
from raylite.protocol.errors import ForeignDirectory, NotAllowed, ParameterError
from raylite.protocol.features.usage import statement_label


@pytest.mark.slow
def test_a_store_is_converted_and_its_key_rotated(tmp_path, monkeypatch):
    data, key_file = tmp_path / "data", tmp_path / "key"
    old, new = (cli("cold", "new-key").stdout for _ in range(2))
    with raylite.local(data):
        before = filled("shop").span().newest
    assert files_with_marker(data / "cold")
    connections._store_cache.clear()  # as in a new process
    key_file.write_text(old)
    monkeypatch.setenv("RAYLITE_COLD_KEY_FILE", str(key_file))
    with pytest.raises(NotAllowed, match="raylite cold copy"):
        raylite.local(data)
    (data / "cold").rename(tmp_path / "plain")
    assert "unencrypted" in refusal("cold", "rotate-key", tmp_path / "plain")
    converted = cli("cold", "copy", tmp_path / "plain", data / "cold", "--json")
    assert json.loads(converted.stdout)["encrypted"]
    assert "is not encrypted" in " ".join(converted.stderr.split())
    with raylite.local(data):
        filled("other")
        raylite.connect("shop").execute("DELETE FROM t")
        key_file.write_text(new + old)
        assert json.loads(cli("cold", "rotate-key", data / "cold", "--json").stdout)["rewrapped"] >= 2
        key_file.write_text(new)
        fork = raylite.connect("shop").fork("copy", before)
        assert fork.prepare("SELECT v FROM t").first("v") == MARKER
        assert not fork.verify().problems
    assert not files_with_marker(data / "cold")
    key_file.write_text(old)
    with pytest.raises(NotAllowed, match="without its key"):
        raylite.local(data)


@pytest.mark.slow
def test_a_new_system_with_a_key_stores_nothing_readable(tmp_path, monkeypatch):
    monkeypatch.setenv("RAYLITE_COLD_KEY", "0a" * 32)
    with raylite.local(tmp_path / "data", settings={"jurisdictions": f"eu=local@{tmp_path}/eu"}):
        filled("free")
        filled("bound", jurisdiction="eu")
    assert not files_with_marker(tmp_path / "eu") + files_with_marker(tmp_path / "data/cold")


@pytest.mark.slow
def test_a_key_is_never_used_with_an_unencrypted_store(tmp_path, monkeypatch):
    data, eu = tmp_path / "data", f"eu=local@{tmp_path}/eu"
    with raylite.local(data, settings={"jurisdictions": eu}):
        filled("shop")
        settings = lifecycle.settings()
        monkeypatch.setattr(ray_calls, "call", process.peers.call)
        monkeypatch.setenv("RAYLITE_COLD_KEY", "0a" * 32)
        assert "unencrypted" in refusal("backup", tmp_path / "backup", "--data", data)
        assert not [*(tmp_path / "backup").glob("databases/*")]
        with pytest.raises(NotAllowed, match="unencrypted"):
            connections.connect(settings.cold, settings.system_id, 0.0)
        with pytest.raises(NotAllowed, match="unencrypted"):
            probe_cold_storage(settings)
        monkeypatch.delenv("RAYLITE_COLD_KEY")
    monkeypatch.setenv("RAYLITE_COLD_KEY", "0a" * 32)
    cli("cold", "copy", data / "cold", tmp_path / "converted")
    directory = DataDirectory(data)
    start = partial(
        claim_cold_storage, directory, directory.read_contents().system_record, f"{tmp_path}/converted", eu
    )
    with pytest.raises(NotAllowed, match=f"unencrypted storage {tmp_path}/eu"):
        start()
    (tmp_path / "converted/system").unlink()
    with pytest.raises(NotAllowed, match="unfinished copy"):
        start()


def test_stores_and_backups_of_jurisdictions_are_kept_apart(tmp_path, monkeypatch):
    data, everywhere, in_eu = tmp_path / "data", tmp_path / "backup", tmp_path / "eu-backup"
    with raylite.local(data, settings={"jurisdictions": f"eu=local@{tmp_path}/eu;us=enam@{tmp_path}/us"}):
        monkeypatch.setattr(ray_calls, "call", process.peers.call)
        filled("shop", jurisdiction="eu")
        for place, options, name in (
            (everywhere, ("--exclude-jurisdiction=eu", "--exclude-jurisdiction=us"), "_registry"),
            (in_eu, ("--jurisdiction", "eu"), "shop"),
        ):
            rows = json.loads(cli("backup", place, *options, "--data", data, "--json").stdout)
            assert [row["name"] for row in rows] == [name]
        assert "jurisdiction 'eu'" in refusal("backup", everywhere, "--jurisdiction", "eu", "--data", data)
        with pytest.raises(ForeignDirectory):
            connections.connect(f"{tmp_path}/us", lifecycle.settings().system_id, 0.0, "eu")
        real_nodes = msgspec.structs.replace(lifecycle.settings(), simulated_region_names=())
        with monkeypatch.context() as patch:
            patch.setattr(lifecycle, "settings", lambda: real_nodes)
            assert "from a node outside" in refusal(
                "backup", tmp_path / "x", "--jurisdiction", "us", "--data", data
            )
    assert files_with_marker(in_eu)
    assert not files_with_marker(everywhere)
    monkeypatch.setattr(cluster, "start_system_from_cold_storage", lambda *_, **__: pytest.fail("started"))
    assert "jurisdiction 'eu'" in refusal("restore", in_eu, "--data", tmp_path / "restored")
    assert not files_with_marker(tmp_path / "restored")


@pytest.mark.slow
def test_a_jurisdiction_keeps_its_own_store_and_a_start_needs_that_store(tmp_path):
    data, setting = tmp_path / "data", f"eu=local@{tmp_path}/eu;us=enam@{tmp_path}/us"
    with raylite.local(data, settings={"jurisdictions": setting}):
        fork = filled("shop", allowed_regions=["local"]).fork("copy")
        fork.execute("INSERT INTO t SELECT * FROM t")
        assert (fork.info().jurisdiction, fork.verify().problems) == ("eu", ())
        cli("create", "third", "--jurisdiction", "eu", "--durability", "region")
        assert "Stored only in: local" in cli("info", "third").stdout
        assert json.loads(cli("move", "third", "local", "--json").stdout)["durability"] == "region"
        assert (
            json.loads(cli("durability", "third", "multi-region", "--json").stdout)["durability"]
            == "multi-region"
        )
        assert "restricted to local" in refusal("move", "third", "weur")
        assert "without a usable node" in refusal("create", "fourth", "--jurisdiction", "us")
        assert "The jurisdictions are: eu, us" in refusal("create", "fourth", "--jurisdiction", "mars")
    assert files_with_marker(tmp_path / "eu")
    assert not files_with_marker(data / "cold") + files_with_marker(tmp_path / "us")
    for wrong in ("none", setting.replace("/eu", "/typo"), f"eu=local@{tmp_path}/us;us=enam@{tmp_path}/eu"):
        with pytest.raises((NotAllowed, ForeignDirectory), match="jurisdiction 'eu'"):
            raylite.local(data, settings={"jurisdictions": wrong})
    with raylite.local(data):
        assert not raylite.connect("copy", jurisdiction="eu").verify().problems


@pytest.mark.slow
@pytest.mark.parametrize("placement", ["dedicated", "shared"])
def test_the_sql_of_a_database_in_a_jurisdiction_is_shown_but_not_stored_outside(tmp_path, placement):
    settings, sql = {"jurisdictions": f"eu=local@{tmp_path}/eu"}, f"SELECT v AS [{MARKER}] FROM t WHERE v = ?"

    def insight():
        return json.loads(cli("insights", "shop", "--sort-by", "runs", "--json").stdout)[0]

    with raylite.local(tmp_path / "data", settings=settings):
        db = raylite.connect("shop", create=True, jurisdiction="eu", placement=placement)
        db.execute("CREATE TABLE t (v)")
        for _ in range(20):
            db.execute(sql, (1,))
        assert (insight()["text"], insight()["index"]) == (sql, 'CREATE INDEX "t_v" ON "t" ("v")')
    assert not files_with_marker(tmp_path)
    with raylite.local(tmp_path / "data"):
        assert (insight()["text"], insight()["runs"]) == (statement_label(sql), 20)
        raylite.connect("shop").execute(sql, (1,))
        assert (insight()["text"], insight()["runs"]) == (sql, 21)
        raylite.connect("free", create=True).execute(f"SELECT 1 AS [{MARKER}]")
    assert files_with_marker(tmp_path), "the check finds the SQL of an unrestricted database"


@pytest.mark.slow
def test_residency_by_url_and_with_the_option_of_d1(tmp_path):
    with (
        raylite.local(settings={"jurisdictions": f"eu=local@{tmp_path}"}),
        serving(http.application()) as url,
    ):
        token = new_token("admin", "admin")

        def post(path, url=url, **body):
            headers = {"Authorization": f"Bearer {token}", "Content-Type": "application/json"}
            request = urllib.request.Request(
                f"{url}/client/v4/accounts/a/d1/database{path}", json.dumps(body).encode(), headers
            )
            try:
                response = urllib.request.urlopen(request)
            except urllib.error.HTTPError as error:
                response = error
            with response:
                return json.load(response)

        assert (
            post("", name="d1", jurisdiction="eu", primary_location_hint="enam")["result"]["jurisdiction"]
            == "eu"
        )
        db = filled(f"{url}/db/shop", token=token, allowed_regions=["local"])
        db.set_durability("region")
        db.move("local")
        assert (db.info().allowed_regions, db.info().durability) == (("local",), "region")
        assert files_with_marker(tmp_path)
        raylite.connect("free", create=True)
        for name, options in (("free", {}), (f"{url}/db/free", {"token": token})):
            for wish in ({"jurisdiction": "eu"}, {"allowed_regions": ["local"]}):
                with pytest.raises(NotAllowed, match="Residency is fixed"):
                    raylite.connect(name, create=True, **options, **wish)
        with pytest.raises(raylite.Error, match="token"):
            raylite.connect(f"{url}/db/shop", token=new_token("own", "admin", "shop")).move("local")
        assert post("/shop/export", output_format="polling")["success"]
        with serving(http.application(region="weur")) as outside:
            assert "use a gateway there" in str(post("/shop/export", outside, output_format="polling"))
            assert "use a gateway there" in str(post("/shop/import", outside, action="init", etag="0" * 32))


@pytest.mark.parametrize(
    "text", ["", "eu", "eu=weur", "eu=@/x", "eu=weur@relative", "eu=a b@/x", "eu=a@/x;eu=b@/y", 5]
)
def test_invalid_jurisdictions(text):
    with pytest.raises(ParameterError):
        raylite.Config(jurisdictions=text)


def test_an_empty_restriction_is_an_error():
    with raylite.local():
        for options in (
            {"allowed_regions": []},
            {"allowed_regions": 5},
            {"jurisdiction": ""},
            {"durability": "zone"},
        ):
            with pytest.raises(ParameterError):
                raylite.connect("shop", create=True, **options)
        assert raylite.list_databases() == []
