"""Jurisdictions: named sets of regions, each with its own cold storage (docs/operations/regions.md).

A database's id says which jurisdiction stores its archive. Followers, tombstones and unfinished forks know only an id,
and must never fall back to the system's own cold storage.
"""

from __future__ import annotations

import re
import shlex
from functools import lru_cache
from hashlib import blake2b
from typing import Final

import msgspec

from raylite.protocol.errors import InvalidName, NotAllowed, ParameterError
from raylite.protocol.names import checked_region_name

NO_JURISDICTIONS: Final = "none"
_DEFINITION: Final = re.compile(r"([a-z0-9][a-z0-9-]{0,31})=([^@]+)@(/.*|\w+://.+)")
_ID_MARKER: Final = "c01d570e00"
"""The last digits of the id of every database in a jurisdiction. One random id in 10^12 ends like this."""
_ID_SUFFIX_DIGITS: Final = 4 + len(_ID_MARKER)
_ADVICE: Final = (
    "Use NAME=REGION,REGION@LOCATION with an absolute path or a URL, such as eu=weur,eeur@s3://eu-bucket."
)


class Jurisdiction(msgspec.Struct, frozen=True):
    """A set of regions, and the cold storage that lies within them. The system's own has no name or regions."""

    name: str
    regions: tuple[str, ...]
    cold: str

    @property
    def id_suffix(self) -> str:
        """The last digits of the ids of this jurisdiction's databases."""
        return blake2b(self.name.encode(), digest_size=2).hexdigest() + _ID_MARKER if self.name else ""

    @property
    def move_advice(self) -> str:
        """A sentence, without its full stop, with the commands that move this store."""
        option = f"--jurisdiction {self.name}={','.join(self.regions)}@" if self.name else "--cold "
        return (
            "To move it to a bucket or a shared folder, run `raylite down`, "
            f"`raylite cold copy {shlex.quote(self.cold)} NEW_LOCATION` and `raylite up {option}NEW_LOCATION` "
            "on a cluster node that can read it"
        )


@lru_cache(maxsize=8)
def parse_jurisdictions(text: str) -> tuple[Jurisdiction, ...]:
    """Parse the setting `jurisdictions`. Raise `ParameterError` if it is invalid."""
    found: list[Jurisdiction] = []
    for definition in () if text == NO_JURISDICTIONS else text.split(";"):
        if not (parts := _DEFINITION.fullmatch(definition.strip())):
            raise ParameterError(f"{definition[:200]!r} does not define a jurisdiction", _ADVICE)
        try:
            regions = sorted({checked_region_name(one.strip()) for one in parts[2].split(",")})
        except InvalidName as error:
            raise ParameterError(error.summary, _ADVICE) from None
        new = Jurisdiction(parts[1], tuple(regions), parts[3])
        if other := next((one for one in found if one.id_suffix == new.id_suffix), None):
            raise ParameterError(
                f"the jurisdictions {other.name!r} and {new.name!r} cannot be told apart",
                "Rename the newer one.",
            )
        found.append(new)
    return tuple(found)


def find_jurisdiction(setting: str, name: str) -> Jurisdiction:
    """Return the jurisdiction with this name, or raise `NotAllowed`."""
    known = {one.name: one for one in parse_jurisdictions(setting)}
    if name not in known:
        raise NotAllowed(
            f"using the undefined jurisdiction {name[:80]!r}",
            f"The jurisdictions are: {', '.join(known) or 'none'}. "
            f"Define one with `raylite up --jurisdiction` on a cluster node.",
        )
    return known[name]


def id_suffix_of(database_id: str) -> str:
    """Return the digits of an id that name its jurisdiction, or "" if it has none."""
    return database_id[-_ID_SUFFIX_DIGITS:] if database_id.endswith(_ID_MARKER) else ""


def with_id_suffix(random_id: str, suffix: str) -> str:
    """Return the id for a new database of the jurisdiction whose ids end in `suffix`."""
    return random_id[: len(random_id) - len(suffix)] + suffix
