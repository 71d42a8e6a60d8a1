"""Keeps a stream on its gateway behind a load balancer that does not, by Hrana's `base_url`."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final
from urllib.parse import quote

from starlette.requests import Request

from raylite.actors.sqlite.pragmas import SCHEMA_PRAGMA_DEFAULTS, is_pragma_value_on
from raylite.gateway.http.reading import RejectedRequest
from raylite.integrations.dbapi.pragmas import parse_if_pragma
from raylite.protocol.hrana import messages as m

_STICKY_HEADER: Final = "x-raylite-sticky"
_MAX_PRAGMA_CHARACTERS: Final = 4096


class Affinity:
    """The URL that reaches only this gateway. Without one, a load balancer must keep each client on one gateway."""

    def __init__(self, advertised_url: str) -> None:
        self._url = advertised_url.rstrip("/")

    def base_url(self, request: Request) -> str | None:
        """Return the URL at which the client continues its stream."""
        if not self._url:
            return None
        url = f"{self._url}/db/{quote(request.path_params['database'])}/"
        return f"{url}{option}/" if (option := request.path_params.get("option")) else url

    def check_pipeline(self, request: Request, pipeline: Sequence[m.StreamRequest]) -> None:
        """Reject a PRAGMA that is meant for the client's later streams, if those may reach another gateway.

        That gateway would run the DROP TABLE of a table rebuild with foreign keys on, and so delete child rows.
        """
        if not self._url:
            return
        match [one for one in pipeline if not isinstance(one, m.GetAutocommit)]:
            case [
                m.Execute(text) | m.RunBatch(m.Batch([m.Step(text)])) | (m.RunSequence() as text),
                m.Close(),
            ]:
                name, value = parse_if_pragma((text.sql or "")[:_MAX_PRAGMA_CHARACTERS]) or ("", None)
            case _:
                return
        if (
            value is None
            or name not in SCHEMA_PRAGMA_DEFAULTS
            or is_pragma_value_on(value) == SCHEMA_PRAGMA_DEFAULTS[name]
        ):
            return
        if (
            _STICKY_HEADER not in request.headers
            and request.headers.get("host") != self._url.partition("://")[2]
        ):
            raise RejectedRequest(
                400,
                f"PRAGMA {name} would not apply to later statements that reach another gateway. Nothing was run. "
                f"Run the migration at {self.base_url(request)}. A proxy that keeps each client on one gateway must "
                f"set the header {_STICKY_HEADER}.",
            )
