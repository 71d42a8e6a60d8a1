"""Other users cannot read rows, even if they can read the data directory."""

import os

import pytest

import raylite


def readable_by_others(path):
    if not path.stat().st_mode & 0o044:
        return []
    return [file for one in path.iterdir() for file in readable_by_others(one)] if path.is_dir() else [path]


@pytest.mark.slow
def test_rows_are_private_in_a_directory_that_already_exists(tmp_path):
    tmp_path.chmod(0o755)
    umask = os.umask(0o022)
    try:
        with raylite.local(tmp_path):
            database = raylite.connect("shop", create=True)
            database.exec("CREATE TABLE t (v); INSERT INTO t VALUES ('private row')")
            database.fork("copy").execute("SELECT * FROM t")
    finally:
        os.umask(umask)
    assert (tmp_path / "databases").is_dir()
    assert not [one for one in readable_by_others(tmp_path) if b"private row" in one.read_bytes()]
