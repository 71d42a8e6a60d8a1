import json

import msgspec
import pytest
from hypothesis import given
from hypothesis import strategies as st

from raylite.gateway.http import json_bodies, requests

TEXT = st.text('"\\,[{a', max_size=8)
JSON = st.recursive(
    st.integers() | TEXT, lambda inner: st.lists(inner) | st.dictionaries(TEXT, inner), max_leaves=20
)


def shape(value):
    if not isinstance(value, list | dict):
        return 0, 0
    inner = [shape(one) for one in (value.values() if isinstance(value, dict) else value)]
    return 1 + sum(one[0] for one in inner), max(1, len(value)) + sum(one[1] for one in inner)


@pytest.mark.slow
@given(JSON, st.integers(1, 9))
def test_only_structure_outside_strings_counts(value, block_bytes):
    found, body = json_bodies.JsonShape(), json.dumps(value).encode()
    for at in range(0, len(body), block_bytes):
        found.feed(body[at : at + block_bytes])
    assert (found.containers, found.items) == shape(value)


@given(st.lists(st.sampled_from(["\ud83d", "\ude00", "\\", "\\ud83d", "a"])).map("".join), st.integers(1, 20))
def test_lone_surrogates_are_replaced_across_blocks(text, block_bytes):
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(requests, "_SCAN_BLOCK_BYTES", block_bytes)
        found = msgspec.json.decode(requests.replace_lone_surrogate_escapes(json.dumps(text).encode()))
    assert found == text.encode("utf-16-le", "surrogatepass").decode("utf-16-le", "replace")
