"""The `placement` argument of the Python API, against `raylite.local()`."""

import pytest

import raylite
from raylite import dbapi
from raylite.client import catalogue, lifecycle


@pytest.mark.slow
def test_placement_reaches_the_registry():
    with raylite.local(settings=raylite.Config(), placement="dedicated"):
        assert lifecycle.settings().config.placement == "dedicated"
        raylite.init(placement="dedicated")
        with pytest.raises(raylite.NotAllowed, match="placement"):
            raylite.init(placement="shared")
        raylite.connect("a", create=True)
        raylite.connect("a", create=True, placement="shared")
        raylite.connect("b", create=True, placement="shared")
        dbapi.connect("c", create=True, placement="dedicated").close()
        catalogue.create_database("d", placement="shared")
        with pytest.raises(raylite.ParameterError, match="not a placement"):
            raylite.connect("e", create=True, placement="hosted")
        created = {name: raylite.connect(name).info().placement for name in raylite.list_databases()}
    assert created == {"a": "auto", "b": "shared", "c": "dedicated", "d": "shared"}


def test_invalid_placement_starts_nothing():
    with pytest.raises(raylite.ParameterError, match="not a placement"):
        raylite.local(placement="hosted")
    assert not lifecycle.uses_in_process_system()
