"""The digest by which a client and a primary or replica compare the results of a live query."""

from __future__ import annotations

from collections.abc import Sequence
from hashlib import blake2b
from typing import Final

import msgspec

from raylite.protocol.query import Rows

QUERY_RESULTS_DIGEST_BYTES: Final = 16


def hash_query_results(results: Sequence[Rows]) -> bytes:
    """Return a hash of a query's column names and rows, to detect that a live query's result has changed.

    It distinguishes 1 from 1.0, and ignores metadata such as the query's duration.
    """
    encoded = msgspec.msgpack.encode([(one.columns, one.rows) for one in results])
    return blake2b(encoded, digest_size=QUERY_RESULTS_DIGEST_BYTES).digest()
