"""Counts this process's requests to cold storage, which an object store bills."""

from __future__ import annotations

from typing import Final, Literal, get_args

Method = Literal["PUT", "LIST", "GET", "DELETE"]

REQUEST_COUNTS: Final[dict[Method, int]] = dict.fromkeys(get_args(Method), 0)


def count_request(method: Method) -> None:
    """Count a request. This takes no lock, which would not survive a fork, so it can miss one in rare cases."""
    REQUEST_COUNTS[method] += 1
