"""`raylite limits`, in the cluster and by URL."""

import json

import pytest
from tests.support.local_cli import cli, refusal

import raylite


@pytest.fixture(params=["name", "url"])
def target(request, url, direct, tokens, monkeypatch):
    monkeypatch.setenv("RAYLITE_TOKEN", tokens["admin"])
    yield [direct.name] if request.param == "name" else ["--url", url]
    direct.set_limits(protected=False)


@pytest.mark.slow
def test_limits_are_set_kept_shown_and_removed(target, direct):
    assert "Limits" not in cli("info", direct.name).stdout
    cli("limits", *target, "--max-size", "100MB", "--protected")
    cli("limits", *target, "--read-only")
    size = "100.0 MB (100,000,000 bytes)"
    assert cli("limits", *target).stdout.splitlines()[1:] == [
        f"maximum size: {size}",
        "read-only: yes",
        "protected: yes",
    ]
    assert f"Limits: at most {size}, read-only, protected" in cli("info", direct.name).stdout
    assert "read-only" in refusal("execute", *target, "INSERT INTO t (v) VALUES (1)")
    assert "protected" in refusal("delete", direct.name, "--yes")

    shown = json.loads(cli("limits", *target, "--max-size", "none", "--no-read-only", "--json").stdout)
    assert shown == {"database": direct.name, "max_bytes": None, "read_only": False, "protected": True}
    cli("limits", *target, "--no-protected")
    assert direct.info().limits == raylite.DatabaseLimits()


def test_sizes_take_decimal_and_binary_units(direct):
    for text, size in {"5000000": 5_000_000, "4.1 mb": 4_100_000, "1.5GiB": 3 << 29, "NONE": None}.items():
        cli("limits", direct.name, "--max-size", text)
        assert direct.info().limits.max_bytes == size


@pytest.mark.slow
def test_invalid_size_changes_nothing(target, direct):
    for text in ("", "-1", "1.5", "10M", "1,5GB", "inf"):
        assert "is not a size" in cli("limits", *target, "--read-only", "--max-size", text, status=2).stderr
    assert "not a valid size limit" in refusal("limits", *target, "--read-only", "--max-size", "0")
    assert direct.info().limits == raylite.DatabaseLimits()
