"""The SQLite resources that the guests of one host share."""

from __future__ import annotations

from collections.abc import Callable

from raylite.policies.config import Config


class SharedSqlite:
    """One for each host. All methods belong to the host's event loop.

    Args:
        name: The host's name.
        config: The system's settings.
        crash: Ends the host's process after a fault that belongs to no guest.
    """

    def __init__(self, name: str, config: Config, crash: Callable[[BaseException], None]) -> None:
        self._name, self._config, self._crash = name, config, crash

    async def stop(self) -> None:
        """Release everything. The guests have stopped."""
