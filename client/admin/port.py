"""The port for administrative operations."""

from __future__ import annotations

from typing import Protocol, TypeVar

from raylite.protocol.operations import AdminOperation
from raylite.router.query.router import Router

ResultT = TypeVar("ResultT")


class Admin(Protocol):
    """Sends administrative operations to one system, and retries those whose `effect` permits it."""

    async def send(self, operation: AdminOperation[ResultT]) -> ResultT:
        """Perform an operation, and return its result.

        Raises:
            DatabaseNotFound: The database does not exist, or its name now belongs to another one.
            Unavailable: Nothing was changed.
            OutcomeUnknown: The change may or may not have been made.
        """

    async def open(self, name: str, database_id: str) -> tuple[Router, Admin]:
        """Return the parts of a handle for a database of this system, without a request."""
