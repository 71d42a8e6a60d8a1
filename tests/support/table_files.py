"""Reads a source as `Database.load` does, without a database."""

from typing import NamedTuple

import msgspec

from raylite.files.tables.batches import RowEncoder
from raylite.files.tables.options import TableLoadOptions
from raylite.files.tables.sources import TableSourceReader
from raylite.files.tables.target import TargetTable
from raylite.protocol.features.table_load import RowChunk


class Table(NamedTuple):
    columns: dict[str, str]
    rows: list[tuple]
    notes: str


def read(source, scratch=None, *, existing=None, **options):
    """Read a file if `scratch` is given, and otherwise an object. `existing` has the types of the target's columns."""
    target = TargetTable("t", [(name, kind, False, False, False) for name, kind in (existing or {}).items()])
    chosen = TableLoadOptions(**options)
    encoder = RowEncoder(target, chosen)
    reading = TableSourceReader(target, chosen, lambda step: None)
    batches = (
        reading.read_file(source, source.name, scratch) if scratch else reading.read_in_memory_data(source)
    )
    chunks = [
        msgspec.msgpack.decode(one, type=RowChunk) for batch in batches for one in encoder.encode(batch)
    ]
    columns = {name: kind.value for name, kind in encoder.column_types().items()}
    records = [
        dict(zip(chunk.columns, chunk.values[at : at + len(chunk.columns)], strict=True))
        for chunk in chunks
        for at in range(0, len(chunk.values), len(chunk.columns))
    ]
    return Table(
        columns,
        [tuple(map(one.get, columns)) for one in records],
        " ".join([*reading.user_notes, *encoder.user_notes.values()]),
    )
