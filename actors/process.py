"""What every process that runs databases does for the registry and the routing actor (docs/internals/hosts.md)."""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Mapping

from raylite.actors.hosting import SharedProcessResources
from raylite.actors.service.service import ActorService
from raylite.protocol.bookmark import Bookmark
from raylite.protocol.features.usage import ReportId, UsageReport
from raylite.protocol.hosting import ActorNotHostedReply, HostedActorBookmarkChanges
from raylite.protocol.system import PrimaryConfig


class DatabaseProcess(ActorService, ABC):
    """A process whose guests are primaries and replicas. Its callers do not know how many it can have."""

    process_context: SharedProcessResources

    @abstractmethod
    async def call_guest(self, actor: str, method: str, *arguments: object) -> object:
        """Call a method of the named guest. Return `ActorNotHostedReply` if it does not run in this process."""

    @abstractmethod
    async def poll_changed_log_positions(self, source: str, version: int) -> HostedActorBookmarkChanges:
        """Return at least those positions of guests that have changed since the caller's last call.

        `source` and `version` come from the response to that call.
        """

    async def confirm_primaries(self, configs: Mapping[int, PrimaryConfig | None]) -> None:
        """Take the answers to `ProcessReport.primaries_to_confirm`. None stands for a primary that has left."""
        self.process_context.assignment_check.on_answers(configs)

    async def usage_reports(self, stored: ReportId) -> list[UsageReport]:
        """Return this process's usage after the report `stored`."""
        return self.process_context.usage_outbox.reports(stored)

    async def statement_texts(self, labels: list[str]) -> dict[str, str]:
        """Return the SQL that this process remembers for these labels in its usage reports."""
        return self.process_context.usage_outbox.statement_texts(labels)


class GuestService(DatabaseProcess):
    """A primary or replica. Outside a host it is also the process, and its own only guest."""

    @property
    @abstractmethod
    def position(self) -> Bookmark | None:
        """The newest entry that queries see, or None while there is none."""

    async def call_guest(self, actor: str, method: str, *arguments: object) -> object:
        return await getattr(self, method)(*arguments) if actor == self.name else ActorNotHostedReply()

    async def poll_changed_log_positions(self, source: str, version: int) -> HostedActorBookmarkChanges:
        positions = {self.name: str(self.position or "")}
        return HostedActorBookmarkChanges(self.identity.process_id, version + 1, positions)
