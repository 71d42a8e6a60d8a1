"""The version numbers of this release, of its storage format and of its network protocol."""

from __future__ import annotations

from typing import Final

from raylite.protocol.errors import UnsupportedVersion

RELEASE: Final = "0.7.0"
"""The version of this release.

Other releases read `RELEASE` and `PROTOCOL` on a node, so both names and this module's path must stay.
"""

DATA_FORMAT_VERSION: Final = 8
"""The format of a data directory and of cold storage (docs/internals/formats.md).

Raise it whenever the previous release could misread anything that this one stores. Every earlier format stays readable.
"""

PROTOCOL: Final = 12
"""The version of the messages and actor calls between processes.

All processes of a cluster must use the same version. Raise it with each release, because actors recognize a program
that joined before an upgrade only by this number. A client by URL refuses a gateway with a lower one.
"""


def check_stored_format_version(what: str, found: int, newest: int) -> None:
    """Raise `UnsupportedVersion` unless stored data has a version from 1 to `newest`."""
    if not 1 <= found <= newest:
        raise unknown_format_error(
            what, f"format version {found}", "version 1" if newest == 1 else f"versions 1 to {newest}"
        )


def unknown_format_error(what: str, found: str, supported: str) -> UnsupportedVersion:
    """Return the `UnsupportedVersion` error for intact stored data whose format this release cannot read."""
    return UnsupportedVersion(
        what,
        found,
        f"raylite {RELEASE} can only read {supported}",
        "The data was left unchanged. Install the raylite release that wrote the data, or a later release.",
    )
