"""The error for an extra or a server that is not installed, and the checks that raise it."""

from __future__ import annotations

import sys
from importlib.util import find_spec
from typing import Final

from raylite.protocol.errors.invalid import NotAllowed

_SERVER_PACKAGES: Final = ("ray", "obstore", "zstandard")
"""Dependencies that `raylite-client` lacks. Ray alone is no proof, because an application may have its own."""


class MissingExtra(NotAllowed, ModuleNotFoundError):
    """A feature needs an optional package that is not installed. This error is also a `ModuleNotFoundError`.

    With `raylite-client`, everything that does not work by URL raises this error.

    Attributes:
        what: The feature.
        extra: The extra of raylite that installs the package, or "" if the feature needs the full distribution.
        name: The missing package.
    """

    outcome = ""

    def __init__(self, what: str, extra: str, name: str) -> None:
        super().__init__(what, _installation_advice(extra))
        self.args = (what, extra, name)
        self.extra = extra
        self.name = name

    def _format_summary(self) -> str:
        if not self.extra:
            return f"{self.what} needs the full raylite distribution, but only the client can run here"
        return f"{self.what} needs the package {self.name}, which is not installed"


def _installation_advice(extra: str) -> str:
    """Name a folder, because a package of the same name in an index is not raylite."""
    if extra:
        folder = "." if has_server() else "./packages/client"
        return f'Install the `{extra}` extra. In a clone of raylite, run: pip install "{folder}[{extra}]"'
    by_url = "Use a gateway's URL, such as http://HOST:8787/db/NAME, if the function or command takes one."
    if sys.platform == "win32":
        return f"{by_url} The server does not run on Windows. In WSL 2, in a clone of raylite, run: pip install ."
    return f"{by_url} Otherwise, in a clone of raylite, run: pip uninstall raylite-client && pip install ."


def require_extra(what: str, extra: str, *packages: str) -> None:
    """Raise `MissingExtra` for the feature `what` unless all packages are installed. None is imported."""
    if extra == "data":  # only the full distribution has it
        require_server(what)
    for package in packages:
        if find_spec(package) is None:
            raise MissingExtra(what, extra, package)


def has_server() -> bool:
    """Return whether this installation can run or join a system, and not only connect by URL."""
    return not _missing_server_package()


def require_server(what: str = "working without a URL") -> None:
    """Raise `MissingExtra` unless `has_server`. The packages that lead into the server call this on import."""
    if package := _missing_server_package():
        raise MissingExtra(what, "", package)


def _missing_server_package() -> str:
    if sys.platform == "win32":
        return "fcntl"
    return next((one for one in _SERVER_PACKAGES if one not in sys.modules and find_spec(one) is None), "")
