from pathlib import Path

import pytest
import yaml

from raylite.actors.cluster import nodes, ray_private
from raylite.actors.cluster.prometheus import files
from raylite.protocol.regions import Regions
from raylite.protocol.system import Settings

SETTINGS = Settings("system", "data", b"key", Regions(), simulated_region_names=("enam",))


@pytest.fixture(autouse=True)
def cluster(monkeypatch):
    monkeypatch.setattr(ray_private, "cluster_auth_token", lambda: "secret")
    monkeypatch.setattr(nodes, "metrics_addresses", lambda: ["127.0.0.1:1"])


def test_nothing_is_written_until_the_user_asks(tmp_path):
    files.update(tmp_path, SETTINGS)
    files.withdraw_targets(tmp_path)
    assert list(tmp_path.iterdir()) == []


@pytest.mark.parametrize(("folder_mode", "token_mode"), [(0o755, 0o600), (0o2750, 0o640)])
def test_later_starts_update_the_chosen_folder(tmp_path, monkeypatch, folder_mode, token_mode):
    folder = tmp_path / "shared: files"
    folder.mkdir()
    folder.chmod(folder_mode)
    files.set_up(tmp_path, SETTINGS)
    text = files.set_up(tmp_path, SETTINGS, folder)
    assert text == files.set_up(tmp_path, SETTINGS)
    assert "secret" not in text
    (job,) = yaml.safe_load(text)["scrape_configs"]
    token, targets = (
        Path(job["authorization"]["credentials_file"]),
        Path(job["file_sd_configs"][0]["files"][0]),
    )
    files.withdraw_targets(tmp_path)
    assert targets.read_text() == "[]"
    monkeypatch.setattr(ray_private, "cluster_auth_token", lambda: "new")
    files.update(tmp_path, SETTINGS)
    assert (token.parent, token.read_text(), token.stat().st_mode & 0o777) == (folder, "new", token_mode)
    assert "127.0.0.1:1" in targets.read_text()
