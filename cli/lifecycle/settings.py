"""Parse the values of `raylite up --set`."""

from __future__ import annotations

from collections.abc import Iterable, Sequence

from raylite.protocol.config import check_setting
from raylite.protocol.errors import ParameterError
from raylite.protocol.sizes import parse_size_bytes


def parse_setting_overrides(
    assignments: Iterable[str], placement: str | None = None, jurisdictions: Sequence[str] = ()
) -> dict[str, float | str]:
    """Return the settings that `--set NAME=VALUE`, `--placement` and `--jurisdiction` give, by setting name.

    If `--set` names a setting several times, the last value wins.

    Raises:
        ParameterError: A value is invalid, or `--placement` contradicts `--set placement=...`.
    """
    overrides: dict[str, float | str] = {}
    if jurisdictions:
        assignments = [*assignments, f"jurisdictions={';'.join(jurisdictions)}"]
    for assignment in assignments:
        name, separator, text = (part.strip() for part in assignment.partition("="))
        if not separator:
            raise ParameterError(
                f"--set {assignment} has no value", "Use NAME=VALUE, for example --set query_seconds=60."
            )
        value = _parse_setting_value(name, text)
        check_setting(name, value)
        overrides[name] = value
    if placement is not None and overrides.setdefault("placement", placement) != placement:
        raise ParameterError(
            f"--placement {placement} contradicts --set placement={overrides['placement']}",
            "Give only one of them.",
        )
    return overrides


def _parse_setting_value(name: str, text: str) -> float | str:
    if name.endswith("_bytes") and (size := parse_size_bytes(text)) is not None:
        return size
    for kind in (int, float):
        try:
            return kind(text)
        except ValueError:
            continue
    return text
