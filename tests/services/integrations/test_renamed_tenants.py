"""An operation on many databases follows a renamed one by its id, and spares the database that takes its name."""

import asyncio
from itertools import count

import pytest
from tests.support.http_server import serving_gateway
from tests.support.registry import intercept

import raylite
from raylite import migrations
from raylite.client import matching
from raylite.integrations.migrations import rollout
from raylite.integrations.ray_data import fan_out
from raylite.protocol import limits
from raylite.protocol.operations import RenameDatabase
from raylite.protocol.query import Statement
from raylite.router.background import background
from raylite.runtime.ports import listing
from raylite.runtime.ports.registry import ListEntries

_numbers = count()


@pytest.fixture(scope="module")
def gateway():
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(limits, "TOKENS_SECONDS", 0.05)
        with raylite.local(placement="shared"), serving_gateway() as url:
            yield url


class Fleet:
    """The tenants `a` and `b`, each with its letter in the table `t`."""

    def __init__(self, gateway, access):
        self.prefix = f"fleet{next(_numbers)}-"
        self.pattern, self.token = f"{self.prefix}*", None
        if access != "name":
            pattern = self.pattern if access == "pattern token" else None
            self.token = raylite.create_token(self.prefix, "admin", pattern=pattern).token
            self.pattern = f"{gateway}/db/{self.pattern}"
        for letter in "ab":
            self.create(letter, letter)

    def create(self, letter, value):
        raylite.connect(self.prefix + letter, create=True).exec(
            f"CREATE TABLE t (v); INSERT INTO t VALUES ('{value}')"
        )

    def read(self, letter):
        return [one for (one,) in raylite.connect(self.prefix + letter).execute("SELECT v FROM t").rows]

    def change(self, how):
        """Give the name `b` to a new database. The former one becomes `0`, unless it is deleted."""
        if how != "rename":
            raylite.delete_database(self.prefix + "b")
        if how == "undelete":
            raylite.undelete_database(self.prefix + "b")
        if how != "delete":
            raylite.rename_database(self.prefix + "b", self.prefix + "0")
        self.create("b", "namesake")


@pytest.fixture(params=["name", "URL", "pattern token"])
def fleet(request, gateway):
    return Fleet(gateway, request.param)


def change_at_open(monkeypatch, module, fleet, how, *, is_open):
    """Change the tenant `b` just before or after an operation has opened it."""
    pending = [how]

    async def open_match(match, token):
        if not (match.name == fleet.prefix + "b" and pending):
            return await matching.open_match(match, token)
        database = is_open and await matching.open_match(match, token)
        await asyncio.to_thread(fleet.change, pending.pop())
        return database or await matching.open_match(match, token)

    monkeypatch.setattr(module, "open_match", open_match)


CHANGES = [("rename", False), ("rename", True), ("delete", False), ("undelete", False)]


@pytest.mark.slow(except_first=True)
@pytest.mark.parametrize(("how", "is_open"), CHANGES)
def test_rollout_migrates_the_tenants_that_it_began_with(fleet, tmp_path, monkeypatch, how, is_open):
    (tmp_path / "1_a.sql").write_text("INSERT INTO t VALUES ('migrated')")
    change_at_open(monkeypatch, rollout, fleet, how, is_open=is_open)
    report = migrations.apply_all(fleet.pattern, tmp_path, token=fleet.token)
    assert (report.failed, fleet.read("b")) == ({}, ["namesake"])
    if how == "delete":
        assert report.deleted == [fleet.prefix + "b"]
    else:
        assert report.applied == {fleet.prefix + one: ["1_a.sql"] for one in "ab"}
        assert fleet.read("0") == ["b", "migrated"]


@pytest.mark.slow
@pytest.mark.parametrize(("how", "is_open"), CHANGES)
def test_query_all_reads_the_tenants_that_it_began_with(fleet, monkeypatch, how, is_open):
    change_at_open(monkeypatch, fan_out, fleet, how, is_open=is_open)
    if fleet.token:
        rows = raylite.query_all(fleet.pattern, "SELECT v FROM t", token=fleet.token).rows
    else:  # the work of the Ray tasks
        [share] = background.run(fan_out.split_among_tasks(fleet.pattern, 1))
        query = fan_out.FanOutQuery(fleet.pattern, Statement("SELECT v FROM t"), None)
        [chunk] = fan_out.query_databases(query, share)
        rows = sorted((one.database_name, *one.rows[0]) for one in fan_out.decode_rows(chunk.encoded_rows))
    assert rows == [(fleet.prefix + one, one) for one in ("a" if how == "delete" else "ab")]


@pytest.mark.slow
def test_tenant_that_keeps_being_renamed_fails(gateway, tmp_path, monkeypatch):
    fleet = Fleet(gateway, "name")

    async def rename_and_open(match, token):
        await asyncio.to_thread(raylite.rename_database, match.name, match.name + "x")
        return await matching.open_match(match, token)

    monkeypatch.setattr(rollout, "open_match", rename_and_open)
    (tmp_path / "1_a.sql").write_text("SELECT 1")
    report = migrations.apply_all(fleet.prefix + "b*", tmp_path)
    assert "keeps being renamed" in report.failed[fleet.prefix + "b"].message


@pytest.mark.slow
@pytest.mark.parametrize(("old", "new"), [("b", "0"), ("a", "z")])
def test_rename_between_two_pages_neither_hides_nor_repeats_a_tenant(gateway, monkeypatch, old, new):
    fleet = Fleet(gateway, "name")
    ids = {raylite.connect(fleet.prefix + one).info().database_id for one in "ab"}
    pending = [RenameDatabase(fleet.prefix + new, database=fleet.prefix + old)]

    async def list_and_rename(perform, operation):
        page = await perform(operation)
        if pending:
            await perform(pending.pop())
        return page

    monkeypatch.setattr(listing, "DATABASES_PER_LISTING_PAGE", 1)
    intercept(monkeypatch, ListEntries, list_and_rename)
    matches = background.run(matching.matching_databases(fleet.pattern, None))
    assert not pending
    assert sorted(one.database_id for one in matches) == sorted(ids)


@pytest.mark.slow
def test_listing_finds_a_database_that_takes_a_listed_name(gateway, monkeypatch):
    fleet = Fleet(gateway, "name")
    ids = {raylite.connect(fleet.prefix + one).info().database_id for one in "ab"}
    pending = [RenameDatabase(fleet.prefix + new, database=fleet.prefix + old) for old, new in ("ac", "ba")]

    async def list_and_rename(perform, operation):
        page = await perform(operation)
        while pending:
            await perform(pending.pop(0))
        return page

    monkeypatch.setattr(listing, "DATABASES_PER_LISTING_PAGE", 1)
    intercept(monkeypatch, ListEntries, list_and_rename)
    matches = background.run(matching.matching_databases(fleet.pattern, None))
    assert [one.name for one in matches] == [fleet.prefix + one for one in "ac"]
    assert {one.database_id for one in matches} == ids
