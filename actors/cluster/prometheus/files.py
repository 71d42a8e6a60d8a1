"""Keeps the targets, the token and the alert rules at fixed paths, although each start can change them."""

from __future__ import annotations

import json
import os
import stat
import warnings
from contextlib import suppress
from pathlib import Path
from typing import Final

from raylite.actors.cluster import nodes, ray_private
from raylite.protocol.system import Settings

_FOLDER: Final = "prometheus"
_TARGETS: Final = "raylite-targets.json"
_TOKEN: Final = "raylite-token"
_ALERTS: Final = "raylite-alerts.yml"
_CONFIGURATION: Final = """\
global:
  scrape_interval: 10s
  evaluation_interval: 10s
rule_files: [{alerts}]
scrape_configs:
  - job_name: ray
    honor_timestamps: false
    file_sd_configs:
      - files: [{targets}]
        refresh_interval: 10s
    authorization:
      credentials_file: {token}
"""


def set_up(data_dir: Path, settings: Settings, elsewhere: Path | None = None) -> str:
    """Write the connected cluster's files, have later starts update them, and return Prometheus's configuration."""
    folder = data_dir / _FOLDER
    if elsewhere is not None and elsewhere.resolve() != folder.resolve():
        elsewhere.mkdir(mode=0o700, parents=True, exist_ok=True)
        _write_files(elsewhere, settings)
        _remove(folder)
        folder.symlink_to(elsewhere.resolve())
    folder = folder.resolve()
    folder.mkdir(mode=0o700, parents=True, exist_ok=True)
    _write_files(folder, settings)
    alerts, targets, token = (
        json.dumps(str(folder / one), ensure_ascii=False) for one in (_ALERTS, _TARGETS, _TOKEN)
    )
    return _CONFIGURATION.format(alerts=alerts, targets=targets, token=token)


def has_targets(data_dir: Path) -> bool:
    """Return whether the list of targets exists. Ray writes its list only on a head node with a dashboard."""
    return (data_dir / _FOLDER / _TARGETS).exists()


def update(data_dir: Path, settings: Settings) -> None:
    """Point the files of `set_up`, if there are any, at the connected cluster."""
    try:
        if (data_dir / _FOLDER).is_dir():
            _write_files(data_dir / _FOLDER, settings)
    except OSError as error:
        warnings.warn(f"Prometheus's files were not updated: {error}", RuntimeWarning, stacklevel=1)


def withdraw_targets(data_dir: Path) -> None:
    """Keep Prometheus from sending Ray's token to a stopped node's port, which another process may take."""
    with suppress(OSError):
        _replace(data_dir / _FOLDER / _TARGETS, "[]")


def _write_files(folder: Path, settings: Settings) -> None:
    _replace(folder / _ALERTS, Path(__file__).with_name("alerts.yml").read_text())
    _replace(folder / _TOKEN, ray_private.cluster_auth_token())
    if settings.simulated_region_names:  # one node, whose temporary directory only this user can read
        _replace(folder / _TARGETS, json.dumps([{"targets": nodes.metrics_addresses()}]))
    else:
        (folder / _TARGETS).unlink(missing_ok=True)
        (folder / _TARGETS).symlink_to(ray_private.service_discovery_file())


def _replace(path: Path, text: str) -> None:
    """Replace a file atomically. Only a setgid folder shares its files, with its group."""
    temporary = path.with_name(f".{path.name}")
    temporary.unlink(missing_ok=True)
    with open(os.open(temporary, os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o600), "w") as file:
        file.write(text)
        if path.parent.stat().st_mode & stat.S_ISGID:
            os.fchmod(file.fileno(), 0o640)
    temporary.rename(path)


def _remove(folder: Path) -> None:
    for name in _ALERTS, _TARGETS, _TOKEN:
        (folder / name).unlink(missing_ok=True)
    if folder.is_symlink():
        folder.unlink()
    elif folder.exists():
        folder.rmdir()
