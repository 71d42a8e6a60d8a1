"""The calls of a primary that its host answers from the record, without resuming it."""

from __future__ import annotations

from collections.abc import Callable
from typing import Final

from raylite.actors.host.guest import HostedActor
from raylite.actors.primary.sleep import SleepRecord
from raylite.protocol.database_limits import VersionedLimits
from raylite.protocol.errors import DatabaseNotFound
from raylite.protocol.quorum import Members
from raylite.runtime.platform.machine import boottime


class SleeperCalls:
    """Stands in for a sleeping `Primary`. Any other call resumes it, which opens no file and sends nothing."""

    METHODS: Final = frozenset({"flush_to_cold_storage", "quiesce", "set_limits"})

    def __init__(
        self, guest: HostedActor, record: SleepRecord, end: Callable[[HostedActor, BaseException], None]
    ) -> None:
        self._guest = guest
        self._record = record
        self._end = end

    def flush_to_cold_storage(self) -> None:
        """Do nothing, because a primary uploads its log before it sleeps."""

    def set_limits(self, database_id: str, new: VersionedLimits) -> object:
        """Return `NotImplemented` unless the primary has these limits already."""
        config = self._record.config
        is_known = database_id == config.database_id and new.version <= config.limits.version
        return None if is_known else NotImplemented

    def quiesce(self, database_id: str, idle_seconds: float, _compacts: bool) -> Members | None:
        """Never resume again, unless the database has been idle for less than `idle_seconds`. See `Primary.quiesce`."""
        guest, record = self._guest, self._record
        if database_id != record.config.database_id:
            raise DatabaseNotFound(record.config.database, record.config.database_id)
        if boottime() - record.idle_since < idle_seconds:
            return None
        guest.quiesce(self._end, rejects_requests=bool(idle_seconds))
        return record.log.members
