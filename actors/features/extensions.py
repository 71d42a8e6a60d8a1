"""The extensions that primaries and replicas hand to their engines."""

from __future__ import annotations

from typing import Final

from raylite.actors.features.feed.recorder import ChangeRecorder
from raylite.actors.features.vectors.extension import VectorExtension
from raylite.actors.features.vectors.functions import VectorFunctions
from raylite.actors.sqlite.engine import ExtensionFactories

WRITER_EXTENSIONS: Final[ExtensionFactories] = (ChangeRecorder, VectorExtension)
"""For the write connection. The feed comes first, so that it sees the schema after the indexes have adapted to it."""

READER_EXTENSIONS: Final[ExtensionFactories] = (VectorFunctions,)
"""For every connection that reads a user's database, or checks its integrity."""
