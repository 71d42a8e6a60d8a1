"""Cancel queries by number, on any connection of this process."""

from __future__ import annotations

from typing import Final

from raylite.protocol import limits

cancelled_query_numbers: Final[dict[int, None]] = {}
"""The numbers of recently cancelled queries, oldest first."""


def cancel_query_by_number(number: int) -> None:
    """Cancel the query with this number, whether it is running or has yet to start."""
    if not number:  # 0 stands for every query without a number, of all databases
        return
    cancelled_query_numbers[number] = None
    if len(cancelled_query_numbers) > limits.MAX_KEPT_CANCELLED_QUERY_IDS:
        del cancelled_query_numbers[next(iter(cancelled_query_numbers))]
