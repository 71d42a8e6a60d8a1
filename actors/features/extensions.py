"""The lists of extensions that primaries and replicas install in their SQLite engines."""

from __future__ import annotations

from typing import Final

from raylite.actors.features.alter_column.extension import AlterColumn
from raylite.actors.features.feed.recorder import ChangeFeedRecorder
from raylite.actors.features.limits.size_limit import SizeLimit
from raylite.actors.features.schema_repairs.stale_indexes import StaleIndexes
from raylite.actors.features.schema_repairs.unusable_tables import UnusableTables
from raylite.actors.features.vectors.extension import VectorExtension
from raylite.actors.features.vectors.functions import VectorSqlFunctions
from raylite.actors.features.vectors.libsql.extension import LibsqlVectors
from raylite.actors.sqlite.engine import EngineExtensionFactories

WRITE_CONNECTION_EXTENSIONS: Final[EngineExtensionFactories] = (
    ChangeFeedRecorder,
    VectorExtension,
    LibsqlVectors,
    AlterColumn,
    StaleIndexes,
    UnusableTables,
    SizeLimit,
)
"""The engine extensions of the write connection.

The change feed comes first, so that it sees the schema after the vector indexes have adapted to it. libSQL's
statements come after both, so that they are complete before either looks at the schema.
"""

READ_CONNECTION_EXTENSIONS: Final[EngineExtensionFactories] = (VectorSqlFunctions, LibsqlVectors, AlterColumn)
"""The engine extensions of every connection that reads a user's database, or checks its integrity."""
