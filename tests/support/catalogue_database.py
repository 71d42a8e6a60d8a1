"""Where a catalogue is kept in tests: one SQLite file, without relay."""

from __future__ import annotations

from pathlib import Path

from raylite.actors.registry.catalogue.catalogue import Catalogue
from raylite.actors.sqlite.engine import Engine
from raylite.actors.storage.wal_format import EMPTY_DATABASE_FILE_CONTENT
from raylite.protocol.errors import Error
from raylite.protocol.query import Answer, Failure, Query, error_to_failure


class CatalogueDatabase:
    """Where the catalogue is kept. refusal: why nothing may be written now."""

    def __init__(self, path: Path) -> None:
        path.write_bytes(EMPTY_DATABASE_FILE_CONTENT)
        self.engine = Engine.open_writer(str(path))
        self.refusal: Error | None = None
        self.catalogue = Catalogue("registry", self._ask)

    async def _ask(self, query: Query) -> Answer | Failure:
        found = self.engine.execute(query, 5.0, self.refusal)
        if found.error is not None:
            return error_to_failure(found.error)
        return Answer(found.results, "", "", "", True, found.wrote)
