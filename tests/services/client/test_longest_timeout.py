"""The time that remains of the longest permitted timeout is a permitted timeout, even if no time has passed."""

import asyncio
from unittest.mock import Mock, patch

import pytest

import raylite
from raylite.protocol.query import Mode, Statement
from raylite.runtime.platform.stop import CancellationToken

NOW = 496.1
LONGEST = 3600.0


def test_remaining_time_of_a_transfer_is_at_most_its_timeout():
    assert (NOW + LONGEST) - NOW > LONGEST
    with patch.object(asyncio, "get_running_loop", return_value=Mock(time=lambda: NOW)):
        assert CancellationToken(LONGEST).seconds_left == LONGEST


@pytest.fixture(scope="module")
def database():
    with raylite.local():
        yield raylite.connect("shop", create=True)


@pytest.mark.slow
def test_statement_accepts_the_longest_timeout(database):
    with patch("raylite.client.sync.statement.boottime", lambda: NOW):
        assert database.prepare("CREATE TABLE a (n)").run(timeout=LONGEST).meta.changed_db


def test_session_accepts_the_longest_timeout(database):
    with patch("raylite.client.sync.session.boottime", lambda: NOW):
        database.with_session()._answer([Statement("CREATE TABLE b (n)")], mode=Mode.RUN, timeout=LONGEST)
    assert database.execute("SELECT count(*) FROM b").rows == [(0,)]
