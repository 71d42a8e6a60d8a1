"""Hypothesis strategies for the fields of journal records."""

from __future__ import annotations

from hypothesis import strategies as st

from raylite.protocol.bookmark import DATABASE_ID_HASH_BYTES, LOG_DIGEST_BYTES, Bookmark
from raylite.protocol.quorum import Member, Members

positions = st.builds(
    Bookmark,
    st.integers(0, (1 << 32) - 1),
    st.integers(0, (1 << 64) - 1),
    st.binary(min_size=DATABASE_ID_HASH_BYTES, max_size=DATABASE_ID_HASH_BYTES),
    st.binary(min_size=LOG_DIGEST_BYTES, max_size=LOG_DIGEST_BYTES),
)
members = st.builds(
    Members, st.lists(st.builds(Member, st.text(), st.text()), max_size=5).map(tuple[Member, ...])
)
