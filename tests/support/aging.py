"""Ages an archive in virtual time, with the primary's own uploads and maintenance and a real SQLite database."""

import asyncio
import os
from contextlib import ExitStack
from unittest.mock import patch

from tests.support.cold_world import DATABASE, Log, MemoryStore
from tests.support.virtual_loop import VirtualLoop

from raylite.actors.cold import keys, marker
from raylite.actors.cold.object_store import STORE_OPENERS_BY_SCHEME
from raylite.actors.core.idempotency import encode_idempotency_records
from raylite.actors.primary.archiving import ArchiveManager
from raylite.protocol.config import DEFAULT_CONFIG
from raylite.protocol.system import Settings
from raylite.runtime.platform import machine

WRITE_SECONDS = 3
WRITES_PER_UPLOAD = 4
UPLOADS_PER_DAY = 86_400 // (WRITE_SECONDS * WRITES_PER_UPLOAD)
ROWS = 5000
"""The rows that are overwritten in turn. They take 250 KB."""


class InlineLoop(VirtualLoop):
    def run_in_executor(self, _executor, work, *arguments):
        future = self.create_future()
        try:
            future.set_result(work(*arguments))
        except Exception as error:  # noqa: BLE001
            future.set_exception(error)
        return future


class InlineMachine(machine.Machine):
    """Runs the work of threads at once, so that a store's requests have a fixed order."""

    def start_thread(self, work, name):
        work()

    def sleep(self, seconds):
        pass

    def fsync_file_data(self, descriptor):
        pass


class FollowersLog(Log):
    """A log that keeps only the entries that are not compacted, in the role of a primary's `CommittedLog`."""

    def __init__(self, *arguments):
        super().__init__(*arguments)
        self.chunk_after, self.newest, self.size_bytes = {}, self.start, 0

    def _outcomes(self):
        return encode_idempotency_records([os.urandom(24) + bytes(40)])

    def _add(self, made):
        for one in made:
            self.chunk_after[self.newest] = one.encoded_bytes_or_wal_chunk
            self.newest, self.size_bytes = one.position, self.size_bytes + one.size_bytes

    async def read(self, after, _limit):
        return [chunk for before, chunk in self.chunk_after.items() if before.sequence >= after.sequence]

    def compact(self, uploaded):
        self.chunk_after = {
            at: one for at, one in self.chunk_after.items() if at.sequence >= uploaded.sequence
        }

    def estimate_bytes_after(self, after):
        return int(after != self.newest)

    def newest_position(self):
        return self.newest

    def bytes_committed_in_epoch(self):
        return self.size_bytes

    async def contains_position(self, _position):
        return True


class Tenant(ExitStack):
    """A database whose primary uploads to `store`. The store is encrypted if a key is set."""

    def __init__(self, folder, database_id=DATABASE, *, retention_days=30, began=None, config=DEFAULT_CONFIG):
        super().__init__()
        self.store, self.writes, self.folder = MemoryStore(), 0, folder
        if is_encrypted := bool(keys.load_operator_keys()):
            keys.accept_newest_operator_key(self.store)
        marker.claim_store(self.store, marker.OwnerMarker("system", database_id, is_encrypted))
        self.settings = Settings(
            "system",
            str(folder),
            b"",
            None,
            cold="aging://",
            retention_seconds=retention_days * 86_400,
            config=config,
        )
        self.log = self.enter_context(FollowersLog(folder, database_id))
        self.enter_context(patch.dict(STORE_OPENERS_BY_SCHEME, aging=lambda *_: self.store))
        self.enter_context(patch.object(machine, "current_machine", clock := InlineMachine()))
        self._runner = self.enter_context(asyncio.Runner(loop_factory=InlineLoop))
        clock.boottime = self._runner.get_loop().time
        offset = (began or self.store.time) - clock.boottime()
        clock.wall_us = lambda: int((offset + clock.boottime()) * 1e6)
        self.store.fail = lambda *_: setattr(self.store, "time", machine.wall_seconds())
        self.callback(setattr, self.store, "fail", lambda *_: None)
        self.log.time_us = clock.wall_us()
        self.log.connection.execute("CREATE TABLE t (k INTEGER PRIMARY KEY, n, x)")
        self._task = None
        self.restart()

    def restart(self, resumed=None):
        async def start():
            if self._task:
                self._task.cancel()
            self.manager = ArchiveManager(
                self.settings,
                self.log.database_id,
                self.log,
                self.folder,
                self.folder,
                owns_store=lambda: True,
                resumed=resumed,
            )
            self._task = asyncio.create_task(self.manager.run(None))

        self._runner.run(start())

    def write(self, uploads):
        """Write every 3 s for the time of so many uploads at the default interval. Row `n` is the last write."""

        async def work():
            for _ in range(uploads * WRITES_PER_UPLOAD):
                self.writes += 1
                self.log.time_us = machine.wall_us()
                self.log.connection.execute(
                    "REPLACE INTO t VALUES (?, ?, hex(randomblob(18)))", (self.writes % ROWS, self.writes)
                )
                if self.writes % 1000 == 0:
                    self.log.connection.wal_checkpoint()
                self.manager.on_committed()
                await asyncio.sleep(WRITE_SECONDS)

        self._runner.run(work())
        assert not self._task.done()
        assert not self.manager.upload_state().failure_reason

    def write_and_sleep(self):
        """Write one row, and continue as a primary that has slept."""

        async def work():
            self.writes += 1
            self.log.time_us = machine.wall_us()
            self.log.connection.execute("REPLACE INTO t VALUES (?, ?, '')", (self.writes % ROWS, self.writes))
            assert self.manager.resume_point() is None
            await self.manager.upload_for_sleep()

        self._runner.run(work())
        point = self.manager.resume_point()
        assert point
        self.log.size_bytes = 0
        self.restart(point)

    def wait(self, seconds):
        self._runner.run(asyncio.sleep(seconds))
