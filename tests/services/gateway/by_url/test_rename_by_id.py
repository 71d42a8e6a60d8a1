"""D1's clients address a database by its id, and so do not notice a rename."""

from concurrent.futures import ThreadPoolExecutor
from threading import Event

import pytest
from tests.services.gateway.by_url.access_rules import LIST
from tests.support.http_server import call

import raylite

pytestmark = pytest.mark.slow

INSERT = {"sql": "INSERT INTO t (v) VALUES (1)"}
ROUTES = pytest.mark.parametrize("path", [LIST + "/{}/query", "/d1/{}/query"])


def count_rows(name):
    return raylite.connect(name).execute("SELECT count(*) FROM t").rows[0][0]


@ROUTES
def test_write_after_a_rename_finds_a_hibernating_database(gateway, tokens, path):
    created = raylite.create_database(f"asleep-{len(path)}")
    assert call(f"{gateway[0]}/db/{created.name}/v3/pipeline", tokens["write"], {"requests": []})[0] == 200
    assert raylite.rename_database(created.name, f"{created.name}-new").asleep
    url = gateway[0] + path.format(created.database_id)
    assert call(url, tokens["write"], {"sql": "CREATE TABLE t (v)"})[1]["success"]
    assert count_rows(f"{created.name}-new") == 0


@ROUTES
def test_writes_during_renames_run_once(gateway, tokens, direct, path):
    url, name, done = gateway[0] + path.format(direct.info().database_id), direct.name, Event()

    def write():
        responses = []
        while not done.is_set():
            responses.append(call(url, tokens["write"], INSERT)[1])
        return responses

    with ThreadPoolExecutor() as pool:
        writers = [pool.submit(write) for _ in range(2)]
        try:
            for _ in range(3):
                name = raylite.rename_database(name, f"{name}x").name
                assert call(url, tokens["write"], INSERT)[1]["success"]
        finally:
            done.set()
    responses = [one for writer in writers for one in writer.result()]
    assert [one for one in responses if not one["success"]] == []
    assert count_rows(name) == len(responses) + 3
