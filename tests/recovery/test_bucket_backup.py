"""A backup to a bucket and a restore from it, by the manual's commands, through the installed `raylite` command."""

import os
import re
import shlex
from pathlib import Path

import pytest
from tests.recovery.command import raylite
from tests.support.marked_rows import MARKER, files_with_marker
from tests.support.s3_server import Server

MANUAL = Path(__file__).parents[2] / "docs"


def manual(page, start):
    """Return the arguments of the page's first command that begins with `start`."""
    return shlex.split(
        re.search(rf"^raylite ({start}.*)", (MANUAL / page).read_text(), re.M)[1], comments=True
    )


@pytest.fixture
def servers(tmp_path, monkeypatch):
    """Yield the default server, and one in another region that only the profile `eu` can use."""
    for name in [name for name in os.environ if name.startswith(("AWS_", "RAYLITE_COLD_KEY"))]:
        monkeypatch.delenv(name)
    with Server("us-east-1", "test") as home, Server("eu-west-1", "european") as abroad:
        home.open(monkeypatch)
        (config := tmp_path / "aws").write_text(
            "[profile eu]\naws_access_key_id = european\naws_secret_access_key = x\n"
        )
        for name in ("AWS_CONFIG_FILE", "AWS_SHARED_CREDENTIALS_FILE"):
            monkeypatch.setenv(name, str(config))
        monkeypatch.setenv("AWS_EC2_METADATA_DISABLED", "true")
        yield home, abroad


@pytest.mark.parametrize("is_encrypted", [False, True], ids=["plain", "encrypted"])
def test_backup_to_a_bucket_and_restore(servers, is_encrypted, tmp_path, monkeypatch):
    (home, abroad), buckets = servers, ("bucket", "other-bucket", "eu-bucket", "eu-backups")
    for bucket in buckets:
        home.make_bucket(bucket)
        home.empty_bucket(bucket)
    key = tmp_path / "cold.key"
    key.write_text(raylite("cold", "new-key")["key"])
    if is_encrypted:
        monkeypatch.setenv("RAYLITE_COLD_KEY_FILE", str(key))
    elsewhere = f"&endpoint={abroad.endpoint}&profile=eu"
    *_, jurisdiction = manual("operations/regions.md", "up --jurisdiction")
    *eu_backup, eu_location = manual("operations/regions.md", "backup")
    restore = manual("operations/backups.md", "restore")

    monkeypatch.setenv("RAYLITE_DATA", str(tmp_path / "original"))
    try:
        raylite(
            *manual("operations/cold-storage.md", "up --cold"), "--jurisdiction", jurisdiction + elsewhere
        )
        raylite("create", "patients", "--jurisdiction", "eu")
        for name in ("shop", "patients"):
            raylite("execute", name, "--command", f"CREATE TABLE t AS SELECT '{MARKER}' AS v")
        results = raylite(
            *manual("operations/backups.md", "backup"), "--exclude-jurisdiction", "eu"
        ) + raylite(*eu_backup, eu_location + elsewhere)
        assert {one["name"]: one["problem"] for one in results} == {
            "_registry": "",
            "shop": "",
            "patients": "",
        }
    finally:
        raylite("down")
    for bucket in buckets:
        (tmp_path / bucket).mkdir()
        (tmp_path / bucket / "objects").write_bytes(b"".join(home.objects(bucket).values()))
        assert bool(files_with_marker(tmp_path / bucket)) != is_encrypted
    for bucket in ("bucket", "eu-bucket"):
        home.empty_bucket(bucket)

    monkeypatch.setenv("RAYLITE_DATA", str(tmp_path / "restored"))
    restore += ["--jurisdiction", jurisdiction + elsewhere]
    try:
        with monkeypatch.context() as patch:
            patch.setenv("RAYLITE_COLD_KEY_FILE", "" if is_encrypted else str(key))
            assert ("without its key" if is_encrypted else "unencrypted") in raylite(*restore, status=3)
            patch.delenv("RAYLITE_COLD_KEY_FILE")
            raylite("cold", "copy", eu_location + elsewhere, jurisdiction.partition("@")[2] + elsewhere)
        raylite(*restore)
        assert "running system" in raylite(*restore, status=3)
        (tmp_path / "restored/restoring").touch()  # as if the copy of the history had been interrupted
        raylite(*restore)
        for name in ("shop", "patients"):
            assert raylite("execute", name, "--command", "SELECT v FROM t")[0]["results"] == [{"v": MARKER}]
    finally:
        raylite("down")
