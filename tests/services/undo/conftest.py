from itertools import count

import pytest

import raylite

_numbers = count()


@pytest.fixture(scope="module")
def system():
    with raylite.local():
        yield


@pytest.fixture
def db(system):
    return raylite.connect(f"tenant-{next(_numbers)}", create=True)
