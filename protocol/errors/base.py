"""The base class of all errors, and their encoding for connections that do not use pickle."""

from __future__ import annotations

from typing import ClassVar, Final

NOTHING_APPLIED: Final = "Nothing was applied."


class Error(Exception):
    """The base class of all raylite errors.

    A message has up to three parts: what happened, whether a write can have taken effect, and what to do.

    Attributes:
        may_have_applied: True if the failed call can have changed the database. Do not retry such a call blindly.
        http_status: The HTTP status code that corresponds to this error.
        summary: The part of the message that says what happened.
        outcome: The part of the message that says whether a write took effect.
        advice: The part of the message that says what to do.
    """

    http_status: ClassVar[int] = 500
    may_have_applied: ClassVar[bool] = False
    outcome: str = ""
    advice: str = ""
    retry_after_seconds: float = 0.0  # a server's `Retry-After`, for the client's own retries

    def __init__(self, *fields: str | int | float) -> None:
        super().__init__(*fields)

    @property
    def summary(self) -> str:
        """What happened, without the outcome or advice. Use it to quote this error as the cause of another."""
        return self._format_summary()

    def _format_summary(self) -> str:
        return super().__str__()

    def __str__(self) -> str:
        rest = [part for part in (self.outcome, self.advice) if part]
        return " ".join([f"{self.summary.removesuffix('.')}.", *rest]) if rest else self.summary

    def _override_default_advice(self, advice: str) -> None:
        """Replace the class's default advice, the part of the message that tells the user what to do.

        The advice is stored as the error's last field, so that it reaches other processes with the error.
        """
        if advice:
            self.advice = advice
            self.args = (*self.args, advice)


def omit_write_outcome(error: Error) -> None:
    """Remove "Nothing was applied" from the message of an error whose request could not have written."""
    if error.outcome == NOTHING_APPLIED:
        error.outcome = ""


def _classes_by_name(root: type[Error]) -> dict[str, type[Error]]:
    found = {root.__name__: root}
    for child in root.__subclasses__():
        found |= _classes_by_name(child)
    return found


def encode(error: Error) -> tuple[str, tuple[str | int | float, ...]]:
    """Return an error's class name and constructor arguments, from which `decode` rebuilds it without pickle."""
    return type(error).__name__, error.args


def decode(name: str, fields: tuple[str | int | float, ...]) -> Error:
    """Rebuild an error from the result of `encode`. An unknown class becomes a plain `Error`.

    Raises:
        TypeError: The fields do not match the class, so the message cannot be formatted.
    """
    kind = _classes_by_name(Error).get(name)
    error = Error(name, *fields) if kind is None else kind(*fields)
    try:
        str(error)
    except (ValueError, AttributeError) as reason:
        raise TypeError(f"invalid fields for {name}: {reason}") from reason
    return error
