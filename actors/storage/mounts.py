"""Recognizes data directories on network file systems."""

from __future__ import annotations

import os
from pathlib import Path
from typing import Final

import psutil

_NETWORK_FILE_SYSTEM_TYPES: Final = frozenset((
    "afpfs", "afs", "beegfs", "blobfuse", "blobfuse2", "ceph", "ceph-fuse", "cifs", "davfs", "drvfs", "gcsfuse", "gfs2",
    "glusterfs", "gpfs", "juicefs", "lustre", "mountpoint-s3", "nfs", "nfs4", "ocfs2", "rclone", "s3fs", "smb3",
    "smbfs", "sshfs", "webdav", "wekafs",
))  # fmt: skip


def network_file_system_type(path: Path) -> str:
    """Return the type of the network file system that holds a path, or "" if it is local or unknown.

    The path need not exist.
    """
    real = Path(os.path.realpath(path))
    try:
        mounts = [one for one in psutil.disk_partitions(all=True) if real.is_relative_to(one.mountpoint)]
    except OSError:
        return ""
    if not mounts:
        return ""
    mount = max(reversed(mounts), key=lambda one: len(one.mountpoint))  # a later mount hides an earlier one
    # WSL 2 mounts Windows drives with 9p. Sandboxes use that type for their local disks.
    kind = "drvfs" if "aname=drvfs" in mount.opts else mount.fstype.removeprefix("fuse.")
    # Without a subtype, the program's name is the device: "mountpoint-s3", or "sshfs#host:".
    if kind == "fuse":
        kind = mount.device.partition("#")[0]
    return kind if kind in _NETWORK_FILE_SYSTEM_TYPES else ""


def network_file_system_warning(directory: str, kind: str) -> str:
    """Return the warning for a data directory on a network file system of this type."""
    return (
        f"The data directory {directory} is on a network file system ({kind}). raylite needs the locks and shared "
        "memory of a local disk, and followers that share a file server fail together. "
        "Set RAYLITE_DATA to a directory on a local disk."
    )
