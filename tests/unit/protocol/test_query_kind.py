"""A query's kind follows from its fields."""

import pytest

from raylite.protocol.query import Kind, LongPollOptions, Mode, Query, Statement

POLL = LongPollOptions("", b"", 1.0, 1.0)


@pytest.mark.parametrize(
    ("fields", "kind", "is_read"),
    [
        ({}, Kind.WRITE, False),
        ({"key": b"k", "primary": True}, Kind.WRITE, False),
        ({"expect_read": True}, Kind.READ, True),
        ({"only_reads": True}, Kind.READ, True),
        ({"at": "bookmark"}, Kind.PAST, True),
        ({"at": "bookmark", "expect_read": True}, Kind.PAST, True),
        ({"at": "bookmark", "transaction": b"t"}, Kind.PAST, True),
        ({"watch": POLL}, Kind.POLL, True),
        ({"watch": POLL, "only_reads": True, "at": "bookmark"}, Kind.POLL, True),
        ({"transaction": b"t"}, Kind.TRANSACTION, False),
        ({"transaction": b"t", "expect_read": True}, Kind.READ_TRANSACTION, True),
        ({"transaction": b"t", "only_reads": True}, Kind.READ_TRANSACTION, True),
    ],
)
def test_kind_follows_from_the_fields(fields, kind, is_read):
    query = Query("id", Mode.RUN, (Statement("SELECT 1"),), "", 1.0, **fields)
    assert (query.kind, query.kind.is_read) == (kind, is_read)
