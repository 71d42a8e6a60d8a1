"""Every retained bookmark restores after merges under faults, and the campaign notices a merge that loses one."""

import pytest
from tests.simulation.system.checker import CheckFailed
from tests.simulation.system.helpers import played
from tests.simulation.system.history import merged_history
from tests.simulation.system.room import play

from raylite.actors.cold import merge, retention

pytestmark = pytest.mark.slow


def test_every_retained_bookmark_restores():
    run = play(5, merged_history)
    assert not run.error, run.error
    assert {"deletes segments", "expires", "forks"} <= set(run.found.steps)


def delete_before_the_upload(patch):
    download = merge._download_joinable_parts

    def download_and_delete(archive, *arguments):
        for parts in download(archive, *arguments):
            merge._delete(archive, parts)
            yield parts

    patch.setattr(merge, "_download_joinable_parts", download_and_delete)


def keep_only_the_segments_that_forks_name(patch):
    patch.setattr(retention.NeededObjects, "__contains__", lambda self, name: name in self._names)


@pytest.mark.release
@pytest.mark.timeout(900)
@pytest.mark.parametrize("mutate", [delete_before_the_upload, keep_only_the_segments_that_forks_name])
def test_campaign_detects(mutate, monkeypatch):
    def campaign():
        for seed in range(30):
            played(merged_history, seed)

    mutate(monkeypatch)
    with pytest.raises(CheckFailed, match="history"):
        campaign()
