"""The frames of `raylite.1` keep their meaning. Most fields are known only by their position."""

import json
from pathlib import Path

from tests.fuzz.websocket_decoders import QUERIES

from raylite.protocol import websocket as w

FRAMES = json.loads(Path(__file__).with_name("websocket.json").read_text())


def test_released_requests_are_understood():
    requests = w.decode_requests(bytes.fromhex(FRAMES["client"]))
    assert [(one.number, one.database, w.decode_query(one.query)) for one in requests] == [
        (number, "shop", w.SocketQuery.from_query(one, "a.1")) for number, one in enumerate(QUERIES, 1)
    ]


def test_released_responses_are_understood():
    answered, _, failed, refused, part, away = w.decode_gateway_messages(bytes.fromhex(FRAMES["gateway"]))
    result = answered.answer.results[0]
    for message, fields in (
        (answered, "number answer"),
        (answered.answer, "results bookmark served_by region primary wrote cursor next_poll_bookmark"),
        (result, "columns rows meta declared_types"),
        (
            result.meta,
            "duration_ms changes last_row_id changed_db size_after rows_read rows_written own_changes",
        ),
        (failed, "number error"),
        (refused, "number status body"),
        (part, "number index data is_last"),
        (away, "last_number"),
    ):
        assert " ".join(message.__struct_fields__).startswith(fields)
    assert (answered.answer.has_deferred_violation, w.decode_rows(part.data)) == (True, result.rows)
