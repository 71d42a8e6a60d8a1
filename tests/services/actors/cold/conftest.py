import pytest
from tests.support.cold_system import ColdSystem

from raylite.protocol import limits


@pytest.fixture(params=["folder", pytest.param("s3", marks=pytest.mark.release)])
def each_store(request, tmp_path, monkeypatch):
    """Run a test with the cold storage of `ColdSystem` in a folder, and again on a server that speaks S3."""
    if request.param == "folder":
        yield
        return
    # The server takes a second to import.
    from tests.support.s3_server import Server

    with Server() as server:
        monkeypatch.setattr(ColdSystem, "address", server.open(monkeypatch).path_or_url)
        # Every follower sends requests to the server at this interval.
        monkeypatch.setattr(limits, "LOG_COMPACTION_DELAY_SECONDS", 0.5)
        yield
    assert not (tmp_path / "cold").exists()
