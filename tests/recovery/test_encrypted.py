"""Encrypted cold storage with a jurisdiction: backups, a key rotation, and the recovery of the whole system."""

import pytest
from tests.support.data_directories import keep, raylite
from tests.support.local_cli import cli
from tests.support.marked_rows import MARKER, files_with_marker


def test_recovery_and_a_restore_from_backups_work_after_a_rotation(tmp_path, monkeypatch):
    data, stores = tmp_path / "data", tmp_path / "stores"
    old, new = (cli("cold", "new-key").stdout.strip() for _ in range(2))
    cold, eu = ("--cold", f"{stores}/cold"), ("--jurisdiction", f"eu=weur@{stores}/eu")

    def check():
        for name in ("free", "bound"):
            assert raylite(data, "execute", name, "--command", "SELECT v FROM t")[0]["results"] == [
                {"v": MARKER}
            ]
        assert raylite(data, "info", "bound")["allowed_regions"] == ["weur"]
        raylite(data, "down")

    try:
        monkeypatch.setenv("RAYLITE_COLD_KEY", old)
        raylite(data, "up", *cold, *eu)
        raylite(data, "create", "bound", "--jurisdiction", "eu")
        for name in ("free", "bound"):
            raylite(data, "execute", name, "--command", f"CREATE TABLE t AS SELECT '{MARKER}' AS v")
        assert raylite(data, "move", "free", "apac")["region"] == "apac"
        assert [
            one["name"] for one in raylite(data, "backup", f"{stores}/backup", "--exclude-jurisdiction=eu")
        ] == ["_registry", "free"]
        assert [one["name"] for one in raylite(data, "backup", f"{stores}/eu-backup", eu[0], "eu")] == [
            "bound"
        ]
        raylite(data, "down")
        raylite(data, "up")
        check()
        assert not files_with_marker(stores)
        monkeypatch.setenv("RAYLITE_COLD_KEY", f"{new},{old}")
        for store in stores.iterdir():
            cli("cold", "rotate-key", store)
        keep(data)
        monkeypatch.setenv("RAYLITE_COLD_KEY", old)
        with pytest.raises(AssertionError, match="without its key"):
            raylite(data, "recover", *cold, *eu)
        monkeypatch.setenv("RAYLITE_COLD_KEY", new)
        with pytest.raises(AssertionError, match="jurisdiction 'eu'"):
            raylite(data, "recover", *cold)
        raylite(data, "recover", *cold, *eu)
        check()
        keep(data)
        cli("cold", "copy", stores / "eu-backup", stores / "eu-restored")
        raylite(data, "restore", f"{stores}/backup", eu[0], f"{eu[1]}-restored")
        check()
    finally:
        raylite(data, "down")
