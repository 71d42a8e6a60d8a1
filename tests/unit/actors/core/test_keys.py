"""Keys of writes: what is remembered, what is known to be forgotten, and the bytes of both."""

from __future__ import annotations

import msgspec
import pytest
from hypothesis import given
from hypothesis import strategies as st

from raylite.actors.core.idempotency import IdempotencyKeys, encode_idempotency_records
from raylite.protocol.errors import Corrupt
from raylite.protocol.query import IDEMPOTENCY_KEY_BYTES


def key(number: int) -> bytes:
    return number.to_bytes(IDEMPOTENCY_KEY_BYTES)


def test_a_write_is_known_by_its_key_with_what_came_of_it() -> None:
    keys = IdempotencyKeys()
    keys.add_encoded_write_results(1, encode_idempotency_records([key(1) + b"one row", key(4) + b"no row"]))
    keys.add_encoded_write_results(2, b"")
    keys.add_encoded_write_results(3, encode_idempotency_records([key(3)]))
    assert [keys.find_write_result(key(number)) for number in (1, 2, 3, 4)] == [
        b"one row",
        None,
        b"",
        b"no row",
    ]


@pytest.mark.slow
@given(
    st.lists(st.lists(st.binary(max_size=30), max_size=3)),
    st.integers(1, 5),
    st.integers(IDEMPOTENCY_KEY_BYTES + 30, 200),
)
def test_whatever_is_not_remembered_is_known_to_be_forgotten(
    entries: list[list[bytes]], most: int, most_bytes: int
) -> None:
    keys = IdempotencyKeys(max_keys=most, max_bytes=most_bytes)
    outcomes: dict[bytes, tuple[int, bytes]] = {}
    for sequence, entry in enumerate(entries, 1):
        notes = [(key(10 * sequence + at), outcome) for at, outcome in enumerate(entry)]
        keys.add_encoded_write_results(
            sequence, encode_idempotency_records([one + outcome for one, outcome in notes])
        )
        outcomes.update({one: (sequence, outcome) for one, outcome in notes})
    known = {one: outcome for one in outcomes if (outcome := keys.find_write_result(one)) is not None}
    assert all(outcomes[one][1] == outcome for one, outcome in known.items())
    last_gone = max((sequence for one, (sequence, _) in outcomes.items() if one not in known), default=0)
    for since in range(len(entries) + 1):
        assert keys.may_have_evicted_keys_since(since) is (since < last_gone)
    assert len(known) <= most
    assert sum(IDEMPOTENCY_KEY_BYTES + len(outcome) for outcome in known.values()) <= most_bytes
    assert known or not outcomes
    assert IdempotencyKeys.decode(keys.encode(), len(entries)).encode() == keys.encode()


def test_they_come_back_from_their_bytes_and_go_on() -> None:
    keys = IdempotencyKeys(4)
    keys.add_encoded_write_results(5, encode_idempotency_records([key(5) + b"done"]))
    again = IdempotencyKeys.decode(keys.encode(), 9)
    again.add_encoded_write_results(10, encode_idempotency_records([key(10)]))
    assert (
        again.evicted_through_sequence,
        again.find_write_result(key(5)),
        again.find_write_result(key(10)),
    ) == (
        4,
        b"done",
        b"",
    )
    assert keys.find_write_result(key(10)) is None


def test_without_bytes_all_up_to_that_entry_is_forgotten() -> None:
    keys = IdempotencyKeys.decode(b"", 9)
    assert keys.may_have_evicted_keys_since(8)
    assert not keys.may_have_evicted_keys_since(9)


def test_damaged_bytes_are_refused() -> None:
    with pytest.raises(Corrupt):
        IdempotencyKeys.decode(b"\xc1", 9)
    for notes in (b"\xc1", encode_idempotency_records([b"short"])):
        with pytest.raises(Corrupt):
            IdempotencyKeys().add_encoded_write_results(1, notes)


def test_a_copy_goes_its_own_way() -> None:
    keys = IdempotencyKeys()
    keys.copy().add_encoded_write_results(1, encode_idempotency_records([key(1)]))
    assert keys.find_write_result(key(1)) is None


@pytest.mark.parametrize(
    ("floor", "notes"),
    [
        (1, [(3, key(1)), (2, key(2))]),
        (3, [(2, key(1))]),
        (1, [(10, key(1))]),
        (10, []),
        (-1, []),
        (1, [(2, b"short")]),
        (1, [(2, key(1)), (3, key(1) + b"again")]),
    ],
)
def test_notes_that_no_log_up_to_that_entry_can_have_are_refused(
    floor: int, notes: list[tuple[int, bytes]]
) -> None:
    with pytest.raises(Corrupt):
        IdempotencyKeys.decode(msgspec.msgpack.encode((floor, notes)), 9)


def test_a_key_that_comes_again_counts_once() -> None:
    keys = IdempotencyKeys(max_bytes=2 * IDEMPOTENCY_KEY_BYTES)
    for sequence in (1, 2, 3):
        keys.add_encoded_write_results(sequence, encode_idempotency_records([key(1)]))
    keys.add_encoded_write_results(4, encode_idempotency_records([key(2)]))
    assert keys.find_write_result(key(1)) == b""
    assert not keys.may_have_evicted_keys_since(3)


@pytest.mark.parametrize("interval", [3, 600])
def test_keys_stay_while_a_retry_can_come_and_do_not_grow_with_age(interval):
    table = IdempotencyKeys()
    needed = max(3600 // interval, 256)
    for sequence in range(1, 6000):
        table.expire(sequence * interval, sequence - 1, 3600)
        table.add_write_results(sequence, [sequence.to_bytes(16)])
        assert not table.may_have_evicted_keys_since(max(0, sequence - needed))
        assert sequence - table.evicted_through_sequence <= 2 * needed
        assert table.find_write_result((table.evicted_through_sequence + 1).to_bytes(16)) == b""
        assert table.find_write_result(table.evicted_through_sequence.to_bytes(16)) is None
