"""The thresholds at which a disk counts as full, and as usable again."""

import pytest

from raylite.actors.follower.disk_space import DiskSpaceMonitor

MB = 10**6


@pytest.mark.parametrize(("free", "total"), [(40, 400), (10, 32), (500, 4_000_000)])
def test_healthy_disk_has_space(free, total):
    assert DiskSpaceMonitor().has_space(free * MB, total * MB, 0)


def test_full_disk_must_regain_much_space_and_keep_it():
    monitor = DiskSpaceMonitor()
    for now, free in [(0, 5), (1, 70), (100, 70), (101, 200), (105, 70), (112, 200)]:
        assert not monitor.has_space(free * MB, 400 * MB, now)
    assert monitor.has_space(200 * MB, 400 * MB, 115)
    assert monitor.has_space(70 * MB, 400 * MB, 116)
