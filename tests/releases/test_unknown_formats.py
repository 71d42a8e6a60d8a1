"""Data of a later release is refused, and stays byte for byte the same."""

import json
import os
import zlib

import pytest
from click.testing import CliRunner
from tests.releases.stored import run, unpack

from raylite.actors.cold import codec, connections, copying, marker
from raylite.actors.cold.folder_store import open_store
from raylite.actors.follower import records
from raylite.actors.migrations import catalogue as schema
from raylite.cli.main import main
from raylite.protocol import limits
from raylite.protocol.errors import UnsupportedVersion
from raylite.protocol.versions import DATA_FORMAT_VERSION

LATER = DATA_FORMAT_VERSION + 1
BOTH_VERSIONS = f"version {LATER}, but raylite .* can only read versions 1 to {DATA_FORMAT_VERSION}"


@pytest.fixture(autouse=True)
def small_journals(monkeypatch):
    monkeypatch.setattr(limits, "SEGMENT_BYTES", 1 << 20)


def fingerprint(directory):
    return {
        path: (path.stat().st_mtime_ns, path.is_file() and zlib.crc32(path.read_bytes()))
        for path in (directory, *directory.rglob("*"))
    }


def later_directory(directory):
    (directory / "system.json").write_text(json.dumps({"version": LATER, "another": "layout"}))


def later_store(directory):
    store = open_store(str(directory / "cold"))
    store.put(
        f"{marker.SUCCESSOR_OWNER_MARKERS_FOLDER}/00000001",
        codec.encode_envelope(b"RLCY", marker.read_store_owner(store), LATER),
    )


@pytest.fixture(params=[later_directory, later_store])
def later(request, tmp_path):
    """A data directory of a later release. The test fails if anything in it changes."""
    unpack("6102e20", "stopped", tmp_path)
    request.param(tmp_path)
    (leftover := tmp_path / "cold/tmp/leftover").touch()
    os.utime(leftover, (0, 0))
    before = fingerprint(tmp_path)
    yield tmp_path
    assert fingerprint(tmp_path) == before


@pytest.mark.slow
def test_local_start_is_refused(later):
    with pytest.raises(UnsupportedVersion, match=BOTH_VERSIONS):
        run(later)


@pytest.mark.slow
def test_commands_are_refused_before_ray_starts(later, monkeypatch):
    monkeypatch.setattr("subprocess.Popen.__init__", lambda *_, **__: pytest.fail("a process was started"))
    for command in (["up"], ["recover"], ["restore", str(later / "cold")]):
        done = CliRunner().invoke(main, [*command, "--data", str(later)])
        assert done.exit_code == 3, done.output
        assert f"has format version {LATER}," in " ".join(done.output.split())


def test_later_store_is_neither_opened_nor_claimed_nor_backed_up(tmp_path):
    stores = current, later = [open_store(str(tmp_path / name)) for name in ("current", "cold")]
    for store in stores:
        marker.claim_store(store, marker.OwnerMarker("system"))
    later_store(tmp_path)
    before = fingerprint(tmp_path)
    for attempt in (
        lambda: connections.connect(later.path_or_url, "system"),
        lambda: marker.claim_store(later, marker.OwnerMarker("system")),
        lambda: copying.copy_store(later, current, print),
        lambda: copying.copy_store(current, later, print),
    ):
        with pytest.raises(UnsupportedVersion, match=BOTH_VERSIONS):
            attempt()
    assert fingerprint(tmp_path) == before


def test_later_journals_are_refused_even_if_the_directory_does_not_say_so(tmp_path):
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(records, "RECORD_FORMAT_VERSION", 9)
        run(tmp_path)
    before = fingerprint(tmp_path / "followers")
    with pytest.raises(UnsupportedVersion, match="version 9"):
        run(tmp_path)
    assert fingerprint(tmp_path / "followers") == before


@pytest.mark.slow
def test_later_catalogue_is_refused_even_if_the_directory_does_not_say_so(tmp_path):
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(schema.migrate, "__defaults__", ((*schema.MIGRATIONS, ()),))
        run(tmp_path)
    with pytest.raises(UnsupportedVersion, match=r"^the catalogue"):
        run(tmp_path)
