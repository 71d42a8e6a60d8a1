"""A local system, its backup, and the commands of its operator."""

import os
import sqlite3
from contextlib import closing, contextmanager
from unittest.mock import patch

from tests.support.cold_world import ImagePages
from tests.support.local_cli import cli

import raylite
from raylite.actors.cluster import ray_calls, recovery
from raylite.actors.cold import backup_records
from raylite.actors.cold.archive import Archive
from raylite.actors.cold.encryption import EncryptedStore
from raylite.actors.cold.folder_store import open_store
from raylite.actors.cold.restore import restore
from raylite.actors.startup.data_directory import DataDirectory
from raylite.actors.storage.files import RealFileSystem
from raylite.cli.lifecycle import cluster
from raylite.client import lifecycle
from raylite.client.process import process
from raylite.protocol.errors import StorageFull
from raylite.router.background import background
from raylite.runtime.ports.registry import GetRecoveryReport, ReadRecoveryPoints

DAY = 86_400


def registry(operation):
    return background.run(process.peers.registry.perform(operation))


def upload_catalogue():
    background.run(process.peers.call("registry", "flush_to_cold_storage"))


class Site:
    """A local system, its backup, and the operator's commands."""

    def __init__(self, folder):
        self.folder, self.data, self.backup, self.ids = folder, folder / "data", folder / "backup", {}

    @contextmanager
    def running(self, **settings):
        with (
            raylite.local(self.data, placement="shared", settings=settings),
            patch.object(ray_calls, "call", process.peers.call),
        ):
            self.ids["_registry"] = DataDirectory(self.data).read_contents().system_record.registry_id
            yield

    def write(self, name, *numbers):
        """Upload each row in its own segment."""
        database = raylite.connect(name, create=True)
        self.ids[name] = database.info().database_id
        for number in numbers:
            database.exec(f"CREATE TABLE IF NOT EXISTS t (n); INSERT INTO t VALUES ({number})")
            database.span()
        upload_catalogue()

    def take_snapshot(self, name, cold=None, *, is_only=False):
        """With `is_only`, remove the earlier ones, so that a restore needs this one's chunks."""
        store = open_store(str(cold or self.data / "cold"))
        earlier = [one.name for one in store.list(f"databases/{self.ids[name]}/snapshots")]
        archive = Archive(
            EncryptedStore(store) if os.environ.get("RAYLITE_COLD_KEY") else store, self.ids[name]
        )
        path = self.folder / "image"
        state = restore(archive, archive.read_state().newest_restore_point.bookmark, RealFileSystem(), path)
        archive.upload_snapshot(ImagePages(state, path.read_bytes()))
        for one in earlier if is_only else ():
            store.delete(one)
        return archive

    def back_up(self, status=0):
        excluded = [f"--exclude-jurisdiction={one.name}" for one in lifecycle.settings().cold_stores[1:]]
        return cli("backup", self.backup, "--data", self.data, "--json", *excluded, status=status)

    def forget(self, name):
        """Remove an erased database from the catalogue, as the end of the retention does."""
        catalogue = process.in_process_backend.local_system._actors_by_name["registry"]._catalogue
        for table in ("erasure_steps", "deleted", "erasures"):
            background.run(catalogue.run_statement(f"DELETE FROM {table} WHERE id = ?", self.ids[name]))

    def segments(self, name):
        return sorted(self.backup.glob(f"databases/{self.ids[name]}/log/*"))

    def interrupt_backup(self, *gaps):
        """Leave a backup without its record, and without the first new segment of some databases."""
        before = {name: self.segments(name) for name in gaps}
        with patch.object(
            backup_records, "commit_record", side_effect=StorageFull("the backup", "it is full")
        ):
            assert self.back_up(status=None).exit_code
        for name in gaps:
            first, _, *_ = (one for one in self.segments(name) if one not in before[name])
            first.unlink()

    def restore(self, *options, into="restored", status=0):
        """Run the command with a local system in the place of Ray. `rows` gets each database's rows or error."""
        data = self.folder / into

        def start(*_, retention, overrides, **__):
            record = recovery.begin_recovery_from_cold_storage(
                DataDirectory(data), str(data / "cold"), [], retention * DAY, overrides
            )
            recovery.take_over_cold_storage(record, str(data / "cold"))
            with raylite.local(data, placement="shared", settings=overrides):
                self.settings = lifecycle.settings()
                registry(ReadRecoveryPoints(""))
                found = registry(GetRecoveryReport()).databases
                self.rows = {one.name: read(one.name) for one in found[1:]}
            report = [*map(cluster.RecoveredDatabase.from_rebuilt_database, found)]
            return cluster.RecoveredSystem("", str(data), report, [])

        with patch.object(cluster, "start_system_from_cold_storage", start):
            result = cli("restore", self.backup, "--data", data, *options, status=status)
        return " ".join(result.output.split())

    def extract(self, name, *options, store=None):
        cli("cold", "extract", store or self.backup, name, file := self.folder / "extracted", *options)
        with closing(sqlite3.connect(file)) as connection:
            return [n for (n,) in connection.execute("SELECT n FROM t")]


def read(name):
    try:
        return [n for (n,) in raylite.connect(name).execute("SELECT n FROM t").rows]
    except raylite.Error as error:
        return type(error)
