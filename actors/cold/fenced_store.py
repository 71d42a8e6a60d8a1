"""A view of cold storage that its owner can revoke."""

from __future__ import annotations

from collections.abc import Callable

from raylite.actors.cold.store import ObjectInfo, Store


class StoreFencedError(Exception):
    """The owner of the store has stopped. This is not an `Error`, so that no code retries the request."""


class FencedStore:
    """A `Store` that connects at its first request and sends none once `is_fenced` returns True.

    A stopped service does not wait for a thread that uses cold storage, because the store can hang. The fence ends that
    thread at its next request. As with a killed process, only a request that was already sent can still take effect.
    """

    def __init__(self, address: str, connect: Callable[[], Store], is_fenced: Callable[[], bool]) -> None:
        self._address, self._connect, self._is_fenced = address, connect, is_fenced
        self._store: Store | None = None

    @property
    def address(self) -> str:
        """See `Store.address`."""
        return self._address

    def put(self, name: str, data: bytes) -> None:
        """See `Store.put`."""
        self._connected().put(name, data)

    def sync(self, name: str) -> None:
        """See `Store.sync`."""
        self._connected().sync(name)

    def read(self, name: str, first: int = 0, size: int | None = None) -> bytes | None:
        """See `Store.read`."""
        return self._connected().read(name, first, size)

    def list(self, prefix: str, after: str = "") -> list[ObjectInfo]:
        """See `Store.list`."""
        return self._connected().list(prefix, after)

    def delete(self, name: str) -> None:
        """See `Store.delete`."""
        self._connected().delete(name)

    def now(self) -> float:
        """See `Store.now`."""
        return self._connected().now()

    def _connected(self) -> Store:
        if self._store is None and not self._is_fenced():
            self._store = self._connect()
        if self._store is None or self._is_fenced():
            raise StoreFencedError
        return self._store
