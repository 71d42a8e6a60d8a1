"""Everything is lost but cold storage, on a real Ray node. It takes a minute or two: `just recovery`."""

from __future__ import annotations

import os
import signal
import sqlite3
import time
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path
from typing import Any

import pytest
from tests.support.data_directories import cluster_of, family, keep, raylite

from raylite.actors.cold.archive import Archive
from raylite.actors.cold.folder_store import open_store
from raylite.actors.cold.restore import restore
from raylite.actors.startup.data_directory import DataDirectory
from raylite.actors.storage.files import RealFileSystem
from raylite.cli.lifecycle.cluster import remove_unused_temp_dir

ROWS = 40


@pytest.fixture
def directory(tmp_path: Path) -> Iterator[Path]:
    raylite(tmp_path, "up", "--retention", "90", "--set", "functions=off")
    yield tmp_path
    raylite(tmp_path, "down")


def rows(directory: Path) -> object:
    """What the primary says is in the table."""
    found: Any = raylite(directory, "execute", "shop", "--command", "SELECT n FROM t ORDER BY n")
    return [one["n"] for one in found[0]["results"]]


def lose(directory: Path, *kept: str) -> None:
    """Every actor, and every local file but these."""
    before = cluster_of(directory).temp_dir
    for pid in family(directory):
        os.kill(pid, signal.SIGKILL)
    keep(directory, *kept)
    remove_unused_temp_dir(before, 15.0)


def catalogue_is_uploaded(directory: Path) -> None:
    """Returns once cold storage alone gives a catalogue that names the database."""
    record = DataDirectory(directory).read_contents().system_record
    assert record is not None
    archive = Archive(open_store(str(directory / "cold")), record.registry_id)
    deadline = time.monotonic() + 60
    while time.monotonic() < deadline:
        held = archive.read_state()
        if held is not None:
            restore(archive, held.newest_restore_point.bookmark, RealFileSystem(), directory / "catalogue")
            with closing(sqlite3.connect(f"file:{directory}/catalogue?immutable=1", uri=True)) as connection:
                query = "SELECT count(*) FROM sqlite_schema WHERE name = 'databases'"
                if connection.execute(query).fetchone()[0]:
                    names = connection.execute("SELECT name FROM databases WHERE members IS NOT NULL")
                    if names.fetchall() == [("shop",)]:
                        return
        time.sleep(0.5)
    raise AssertionError("it is not there within a minute")


@pytest.mark.timeout(400)
def test_cold_storage_alone_has_all_that_was_uploaded_and_it_is_said_up_to_where(directory: Path) -> None:
    script = "CREATE TABLE t (n INTEGER);" + "".join(f"INSERT INTO t VALUES ({n});" for n in range(ROWS))
    raylite(directory, "execute", "shop", "--command", script)
    verified: Any = raylite(directory, "verify", "shop")  # which uploads all that there is first
    catalogue_is_uploaded(directory)
    lose(directory, "cold")
    recovered: Any = raylite(directory, "recover")
    raylite(directory, "up", "--retention", "90", "--set", "functions=off")  # it refuses other values
    with pytest.raises(AssertionError, match="changing functions from off to on"):
        raylite(directory, "recover", "--set", "functions=on")
    catalogue, shop = recovered["databases"]
    assert (catalogue["name"], shop["name"], shop["problem"]) == ("_registry", "shop", "")
    assert shop["bookmark"] == verified["bookmark"]
    assert recovered["unnamed"] == []
    assert rows(directory) == list(range(ROWS))
    again: Any = raylite(directory, "recover")
    assert again["databases"] == recovered["databases"], "it is said again, and not done again"
    raylite(directory, "execute", "shop", "--command", f"INSERT INTO t VALUES ({ROWS})")
    lose(directory, "cold", "system.json", "registry.json", "followers.json", "followers")
    raylite(directory, "up")
    assert rows(directory) == list(range(ROWS + 1))


def test_a_backup_starts_another_system_and_both_go_on(
    directory: Path, tmp_path_factory: pytest.TempPathFactory
) -> None:
    place, other = tmp_path_factory.mktemp("backup"), tmp_path_factory.mktemp("other")
    raylite(directory, "create", "shop")
    raylite(directory, "execute", "shop", "--command", "CREATE TABLE t (n); INSERT INTO t VALUES (1)")
    raylite(directory, "create", "unused")
    raylite(directory, "backup", str(place))
    raylite(directory, "execute", "shop", "--command", "INSERT INTO t VALUES (2)")
    found: Any = raylite(directory, "backup", str(place))
    assert [(one["name"], one["problem"]) for one in found] == [
        ("_registry", ""),
        ("shop", ""),
        ("unused", ""),
    ]
    before = sorted(path for path in (directory / "cold").rglob("*") if "successors" in path.parts)
    with pytest.raises(AssertionError, match="Restoring into the data directory of a running system"):
        raylite(directory, "restore", str(place))
    assert before == sorted(path for path in (directory / "cold").rglob("*") if "successors" in path.parts)
    raylite(other, "restore", str(place), "--placement", "isolated")
    try:
        raylite(other, "up", "--retention", "90", "--set", "functions=off", "--placement", "isolated")
        raylite(other, "execute", "shop", "--command", "INSERT INTO t VALUES (3)")
        raylite(directory, "execute", "shop", "--command", "INSERT INTO t VALUES (4)")
        assert (rows(directory), rows(other)) == ([1, 2, 4], [1, 2, 3])
        with pytest.raises(AssertionError, match="belongs to system"):
            raylite(other, "backup", str(place))
        assert raylite(directory, "backup", str(place))
    finally:
        raylite(other, "down")
