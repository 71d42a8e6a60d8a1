"""Keeps an error about one statement from being reported as the outcome of a transaction that has committed."""

from __future__ import annotations

from raylite.policies.errors import Error


def denial_in(raised: BaseException | None) -> Error | None:
    """Return the error that tells its caller that nothing was applied: `raised` itself, or a member of that group."""
    if isinstance(raised, BaseExceptionGroup):
        return next((found for one in raised.exceptions if (found := denial_in(one)) is not None), None)
    return raised if isinstance(raised, Error) and not raised.may_have_applied else None
