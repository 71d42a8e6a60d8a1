"""A client that connects by URL works with the gateways of later releases."""

import json
import typing
from pathlib import Path

import msgspec
import pytest

import raylite
from raylite.protocol.cursor import CloseCursorRequest
from raylite.protocol.hrana import extension as x
from raylite.protocol.hrana.errors import ErrorDetails


def current_fields():
    """Return whether each field of each message is required."""
    tagged = typing.get_args(x.ExtensionRequest | x.ExtensionResponse)
    nested = x.QueryStmt, x.QueryResult, x.Watch, ErrorDetails
    messages = {
        f"{one.__name__} {one.__struct_config__.tag or ''}".strip(): one for one in (*tagged, *nested)
    }
    return {
        name: {one.encode_name: one.required for one in msgspec.structs.fields(message)}
        for name, message in (messages | x.TRANSFER_MESSAGES).items()
    }


def test_fields_stay_and_new_ones_are_optional():
    current = current_fields()
    for message, released in json.loads(Path(__file__).with_name("hrana.json").read_text()).items():
        assert current[message] == dict.fromkeys(current[message], False) | released, message


def test_unknown_fields_are_ignored():
    sent = {
        "type": "raylite_transfer",
        "kind": "close_cursor",
        "fields": {"cursor_id": "a", "new": 1},
        "new": 1,
    }
    assert msgspec.convert(sent, x.Transfer).to_message() == CloseCursorRequest("a")


@pytest.mark.parametrize("name", ["NewError", "Cancelled"])
@pytest.mark.parametrize(
    ("category", "kind"),
    [("invalid", raylite.Invalid), ("unavailable", raylite.Unavailable), ("new", raylite.OutcomeUnknown)],
)
def test_unknown_error_keeps_its_category(name, category, kind):
    error = ErrorDetails(name, [1, 2, 3], category, "what happened").to_error()
    assert (type(error), "what happened" in str(error)) == (kind, True)
