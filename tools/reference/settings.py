"""The settings reference, from the fields of `Config`, their docstrings and their ranges."""

from __future__ import annotations

import griffe

from raylite.protocol import config
from tools.reference.docstrings import Docstring
from tools.reference.limits import with_unit
from tools.reference.markdown import page, table

INTRODUCTION = """\
Settings apply to every database of a system. Set them with `--set NAME=VALUE` of `raylite up` or
`raylite upgrade`, or pass `settings` to `raylite.init` or `raylite.local`. See
[Changing settings](../operations/deploy.md#changing-settings).

Give times in seconds and sizes in bytes. `--set` also accepts sizes in `KiB`, `MiB` and `GiB`. `query_seconds` must not
exceed `max_query_seconds`. The other [limits](limits.md) are fixed."""


def render() -> str:
    """Return docs/reference/settings.md."""
    fields = griffe.load(config.__name__)["Config"]
    rows = []
    for name in config.Config.__struct_fields__:
        docstring = fields[name].docstring
        meaning = Docstring(name, docstring and docstring.value).text
        if name in config.CHOICES_BY_SETTING:
            bounds = ", ".join(_format(name, one) for one in config.CHOICES_BY_SETTING[name])
        elif name == "jurisdictions":
            bounds = "`none`, or definitions"
        elif name == "actor_ports":
            bounds = "`any`, or `FIRST-LAST` from 1024 to 65535"
        else:
            bounds = " to ".join(_format(name, one) for one in config.RANGES_BY_SETTING[name])
        rows.append((f"`{name}`", _format(name, getattr(config.DEFAULT_CONFIG, name)), bounds, meaning))
    header = ("Name", "Default", "Range", "Meaning")
    return page("Settings", "protocol/config.py", INTRODUCTION, table(header, rows))


def _format(name: str, value: float | str) -> str:
    if isinstance(value, str):
        return f"`{value}`"
    return f"{value:,g} s" if name.endswith("_seconds") else with_unit(name.upper(), value)
