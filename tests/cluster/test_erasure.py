"""An erasure on several real Ray nodes, one of which is down at first."""

import secrets

import pytest
from tests.cluster.node_checks import sessions_read_near, tolerates
from tests.support.marker_search import files_with
from tests.support.several_nodes import NODES, SeveralNodes
from tests.support.waiting import until, wait_until

import raylite
from raylite.router.background import background

TENANTS = {"dedicated-tenant": "dedicated", "hosted-tenant": "shared"}


@pytest.fixture
def cluster(tmp_path):
    made = SeveralNodes(tmp_path)
    yield made
    made.stop()


def notes_of(name):
    return [row[0] for row in raylite.connect(name).execute("SELECT body FROM notes ORDER BY rowid").rows]


def add_note(name, body):
    raylite.connect(name).execute("INSERT INTO notes VALUES (?) RETURNING body", [body])


@pytest.mark.timeout(600)
def test_erased_text_is_on_no_node_and_in_no_object_once_the_absent_node_has_returned(cluster):
    marker = f"erased-{secrets.token_hex(8)}"
    disks = [cluster.disk(name) for name in NODES]
    cold = cluster.disk("a") / "cold"
    shop = raylite.connect("shop", create=True, location_hint="weur", placement="dedicated")
    shop.exec("CREATE TABLE t (client INTEGER, n INTEGER); CREATE TABLE notes (body)")
    add_note("shop", "inherited")
    shop.fork("branch")
    for name, placement in TENANTS.items():
        raylite.connect(name, create=True, placement=placement).exec("CREATE TABLE notes (body)")
        add_note(name, "before")

    add_note("shop", marker)
    past = shop.span().newest  # this also uploads the marker
    background.run(sessions_read_near())  # each region's replica then has it
    assert (marker,) in map(tuple, shop.at(past).execute("SELECT body FROM notes").rows)
    absent = cluster.where("replica:shop:apac")
    wait_until(lambda: all(files_with(marker, disk / "followers") for disk in disks), 30)
    assert files_with(marker, cold)
    assert files_with(marker, cluster.disk(absent) / "databases")
    assert files_with(marker, *(disk / "past" for disk in disks))

    cluster.lose(absent)
    background.run(until(lambda: tolerates(1), 60))
    database_id = raylite.delete_database("shop", erase=True).database_id

    def report_without_problems():
        found = raylite.delete_database(database_id, erase=True)
        return None if found.problems else found

    report = wait_until(report_without_problems, 120)
    assert (report.is_complete, len(report.absent_nodes), report.forks) == (False, 1, ("branch",))
    assert files_with(marker, *(disk for disk in disks if disk != cluster.disk(absent))) == []
    assert files_with(marker, cluster.disk(absent))
    for name in TENANTS:
        add_note(name, "meanwhile")

    cluster.add(absent)  # the erasure must continue without another request
    wait_until(lambda: not any(one.is_erasing for one in raylite.list_deleted_databases()), 180)
    assert files_with(marker, *disks) == []
    assert raylite.delete_database(database_id, erase=True).is_complete

    background.run(until(lambda: tolerates(2), 60))
    expected = {"branch": ["inherited"]} | {name: ["before", "meanwhile"] for name in TENANTS}
    for name, notes in expected.items():
        add_note(name, "after")
        assert notes_of(name) == [*notes, "after"]
        assert not raylite.connect(name).verify().problems
    assert not list(disks[0].parent.glob("*/followers/*/quarantine"))
