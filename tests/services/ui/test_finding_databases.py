"""How the web UI finds a database, and words what it finds, without a browser."""

import pytest
from tests.support.http_server import local_gateway, new_token

import raylite
from raylite.protocol.operations import ListSizes, ListTokens
from raylite.ui.advice import reword_advice
from raylite.ui.database_list import search_pattern
from raylite.ui.system import System
from raylite.ui.token_list import describe_deleted_databases


@pytest.fixture(scope="module")
def gateway():
    with local_gateway() as made:
        yield made


@pytest.fixture
def system_with(gateway, monkeypatch):
    def make(token=gateway[1]["admin"]):
        monkeypatch.setenv("RAYLITE_TOKEN", token)
        return System.at_url(gateway[0])

    return make


def test_id_is_not_served_by_a_namesake(system_with):
    system, seen = system_with(), raylite.create_database("tenant-15").database_id
    raylite.rename_database("tenant-15", "fifteen")
    raylite.create_database("tenant-15")
    with pytest.raises(raylite.DatabaseNotFound):
        system.connect("tenant-15", seen)
    assert system.connect(system.find_by_id(seen).name, seen).name == "fifteen"


def test_token_for_one_database_finds_it_after_a_rename(system_with):
    raylite.create_database("own")
    system = system_with(new_token("tenant", "read", "own"))
    raylite.rename_database("own", "renamed")
    assert system.find_only_database() == "renamed"


def test_search_ignores_case_and_outer_spaces(system_with):
    for name in ("Acme-1", "big-acme-1", "acme-2"):
        raylite.create_database(name)
    system = system_with()
    for text, names in {" aCME-1 ": ["Acme-1", "big-acme-1"], "a*": [], "z" * 64: []}.items():
        assert [one.name for one in system.send(ListSizes(search_pattern(text))).databases] == names
    assert search_pattern("  ") == ""


@pytest.mark.slow
def test_token_of_a_deleted_database_names_it(system_with):
    database_id = raylite.create_database("closed").database_id
    new_token("orphan", "read", "closed")
    raylite.delete_database("closed")
    system = system_with()
    described = describe_deleted_databases(system, system.send(ListTokens()))
    assert described == {database_id: "the deleted database closed"}


def test_errors_about_limits_name_the_settings_tab(gateway):
    raylite.connect("limited", create=True).execute("CREATE TABLE t (v)")
    db = raylite.connect("limited")
    for limits, work in [
        ({"protected": True}, lambda: raylite.delete_database("limited")),
        ({"max_bytes": 100_000}, lambda: db.execute("INSERT INTO t VALUES (zeroblob(200000))")),
        ({"read_only": True}, lambda: db.execute("INSERT INTO t VALUES (1)")),
    ]:
        db.set_limits(**limits)
        with pytest.raises(raylite.Error) as refusal:
            work()
        message = reword_advice(str(refusal.value))
        assert ("Settings tab" in message, "`" in message) == (True, False), message
