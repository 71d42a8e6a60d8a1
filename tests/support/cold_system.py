"""A system in one process that has cold storage."""

from __future__ import annotations

from contextlib import closing
from pathlib import Path

import msgspec
from tests.support.local_system import LocalSystem
from tests.support.waiting import until

from raylite.actors.cold import marker
from raylite.actors.cold.archive import Archive
from raylite.actors.cold.folder_store import open_store
from raylite.actors.cold.marker import OwnerMarker
from raylite.actors.cold.restore import restore
from raylite.actors.primary.archiving import ArchiveManager
from raylite.actors.primary.primary import Primary
from raylite.actors.sqlite.engine import Engine
from raylite.actors.storage.files import RealFileSystem
from raylite.protocol.bookmark import Bookmark
from raylite.protocol.query import Mode, Query, Statement
from raylite.protocol.status import ActorStatus


class ColdSystem(LocalSystem):
    """A system that has cold storage, in a folder unless `address` says otherwise."""

    address = ""

    def __init__(self, directory: Path) -> None:
        super().__init__(directory)
        self.cold = directory / "cold"
        self.settings = msgspec.structs.replace(self.settings, cold=self.address or str(self.cold))

    def claim(self) -> None:
        marker.claim_store(
            open_store(self.settings.cold), OwnerMarker(self.settings.system_id, self.database_id)
        )

    def archive(self) -> Archive:
        return Archive(open_store(self.settings.cold), self.database_id)

    def rows(self, bookmark: str, sql: str) -> list[object]:
        """What a query finds in the database that cold storage alone gives."""
        path = self.directory / "restored"
        restore(self.archive(), Bookmark.parse(bookmark), RealFileSystem(), path)
        with closing(Engine.open_immutable_reader(path)) as engine:
            ran = engine.execute(Query("", Mode.RUN, (Statement(sql),), "", 10.0), 10.0)
            assert ran.error is None
            return [row[0] for row in ran.results[0].rows]


def archiving_of(primary: Primary) -> ArchiveManager:
    assert primary.archive_manager is not None
    return primary.archive_manager


async def says(primary: Primary, text: str) -> None:
    async def so() -> bool:
        found: ActorStatus = await primary.status()
        return any(text in one for one in found.problems)

    await until(so)
