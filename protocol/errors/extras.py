"""The error for an optional package that is not installed, and the check that raises it."""

from __future__ import annotations

from importlib.util import find_spec

from raylite.protocol.errors.invalid import NotAllowed


class MissingExtra(NotAllowed, ModuleNotFoundError):
    """A feature needs an optional package that is not installed. This error is also a `ModuleNotFoundError`.

    Attributes:
        what: The feature.
        extra: The extra of raylite that installs the package.
        name: The missing package.
    """

    outcome = ""

    def __init__(self, what: str, extra: str, name: str) -> None:
        super().__init__(what, f"Install raylite with its `{extra}` extra: pip install 'raylite[{extra}]'")
        self.args = (what, extra, name)
        self.extra = extra
        self.name = name

    def _format_summary(self) -> str:
        return f"{self.what} needs the package {self.name}, which is not installed"


def require_extra(what: str, extra: str, *packages: str) -> None:
    """Raise `MissingExtra` for the feature `what` unless all packages are installed. None is imported."""
    for package in packages:
        if find_spec(package) is None:
            raise MissingExtra(what, extra, package)
