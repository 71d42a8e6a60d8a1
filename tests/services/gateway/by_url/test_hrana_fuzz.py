"""A damaged Hrana request gets an error of its own, never an internal one, and costs linear memory."""

import json
import random
import tracemalloc
from contextlib import suppress

import pytest
from tests.services.hrana_client import execute, integer, transaction
from tests.support.http_server import call

from raylite.gateway.hrana.routes import _PIPELINE_DECODER

ARGUMENTS = [
    integer(1),
    {"type": "float", "value": 1.5},
    {"type": "blob", "base64": "AA"},
    {"type": "text", "value": "a"},
]
ODD_VALUES = [
    *(None, True, -1, 0, 2**63, 10**400, 1e308, [], {}, [[]], "", "\0", "\ud800", "9" * 5000, "=", "é"),
    *("not", "and", "close", "script", "many", "commit", "BEGIN x", "SELECT ?0, ?99999999999", "PRAGMA a('"),
]


def valid_requests(database_id):
    query = {
        "type": "raylite_query",
        "database_id": database_id,
        "mode": "run",
        "seconds": 5,
        "query_id": "q",
    }
    options = {
        "args": ARGUMENTS[:1],
        "arg_rows": [],
        "batch_bytes": 0,
        "tables": [],
        "switched_pragmas": ["a"],
    }
    return [
        [execute("SELECT ?, ?, ?, ?", args=ARGUMENTS, want_rows=True)],
        [execute("SELECT :a", named_args=[{"name": "a", "value": integer(1)}])],
        [{"type": "batch", "batch": {"steps": transaction("SELECT 1")}}],
        [{"type": "store_sql", "sql_id": 1, "sql": "SELECT 1"}, {"type": "describe", "sql_id": 1}],
        [{"type": "sequence", "sql": "SAVEPOINT a; RELEASE a"}, {"type": "get_autocommit"}],
        [{**query, "expect_read": True, "bookmark": "", "stmts": [{"sql": "SELECT ?", **options}]}],
    ]


def slots(value):
    if isinstance(value, dict | list):
        for key in value if isinstance(value, dict) else range(len(value)):
            yield value, key
            yield from slots(value[key])


@pytest.mark.parametrize("seeds", [range(200), pytest.param(range(200, 6000), marks=pytest.mark.release)])
def test_damaged_request_causes_no_internal_error(url, tokens, direct, seeds):
    valid = valid_requests(direct._inner._executor.database_id)
    statuses = set()
    for seed in seeds:
        rng = random.Random(seed)
        requests = json.loads(json.dumps(rng.choice(valid)))
        parent, key = rng.choice([*slots(requests)])
        if rng.random() < 0.1:
            del parent[key]
        else:
            parent[key] = rng.choice(ODD_VALUES)
        status, body = call(
            f"{url}/v3/pipeline", tokens["write"], {"requests": [*requests, {"type": "close"}]}
        )
        assert status in (200, 400), (seed, body)
        statuses.add(status)
    assert statuses == {200, 400}


@pytest.mark.slow
def test_decoder_needs_linear_memory_for_any_long_list():
    for requests in valid_requests("id"):
        for parent, key in [*slots(requests)]:
            original = parent[key]
            for repeated in ([{}], [[]], original[:1] if isinstance(original, list) else [0]):
                parent[key] = repeated * 10_000
                body = json.dumps({"requests": requests}, separators=(",", ":")).encode()
                tracemalloc.start()
                with suppress(ValueError):
                    _PIPELINE_DECODER.decode(body)
                peak = tracemalloc.get_traced_memory()[1]
                tracemalloc.stop()
                assert peak < 30 * len(body) + 1_000_000, key  # other threads allocate too
            parent[key] = original
