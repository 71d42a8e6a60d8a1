"""A time that raylite prints for a state selects that state."""

import json
import re

import pytest
from tests.support.local_cli import cli

import raylite
from raylite.client.moments import format_restore_time


@pytest.mark.slow
def test_earliest_restore_point_is_accepted_as_it_is_printed():
    with raylite.local():
        db = raylite.connect("shop", create=True)
        db.execute("CREATE TABLE t (n)")
        span = db.span()
        printed = json.loads(cli("time-travel", "info", "shop", "--json").stdout)["oldest_time"]
        assert db.at(printed).bookmark == span.oldest
        with pytest.raises(raylite.ParameterError, match="before the earliest") as refusal:
            db.at(format_restore_time(span.oldest_us - 1))
        requested, earliest = re.findall(r"\d{4}-[\d:.T+-]+", str(refusal.value))
        assert requested != earliest
        assert db.at(earliest).bookmark == span.oldest
