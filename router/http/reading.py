"""What a request brings before it is understood: its token, its database, and its body, which has bounds.

On Cloudflare's routes ids of 32 hex digits have the form of UUIDs.
"""

from __future__ import annotations

import asyncio
import re
from collections.abc import AsyncGenerator, Callable, Coroutine
from itertools import pairwise
from typing import Any, Final, TypeVar

from starlette.datastructures import Headers
from starlette.requests import ClientDisconnect, Request
from starlette.types import Scope

from raylite.policies import limits
from raylite.policies.errors import InvalidName, ParameterError
from raylite.policies.names import database_name

T = TypeVar("T")
_MANY_BYTES: Final = 256 << 10


class Rejected(Exception):
    """A request that ends with this status and text before it reaches a database. code: of Cloudflare's API, 0: any."""

    def __init__(self, status: int, text: str, code: int = 0) -> None:
        super().__init__(status, text, code)
        self.status, self.text, self.code = status, text, code


def bearer(request: Request) -> str:
    """The token of the Authorization header, "" if there is none."""
    kind, _, token = request.headers.get("authorization", "").partition(" ")
    return token.strip() if kind.lower() == "bearer" else ""


def caller_of(scope: Scope) -> str:
    """Return what identifies a client for the gateway's limits: its Authorization header, or else its address."""
    client = scope.get("client")
    kind, _, token = Headers(scope=scope).get("authorization", "").partition(" ")
    return f"{kind.lower()} {token.strip()}".strip() or (client[0] if client else "")


def base_of(request: Request) -> str:
    """Where the caller finds this gateway; a proxy that has TLS says so, and may be on any machine."""
    scheme = request.headers.get("x-forwarded-proto", "")
    base = request.base_url
    return str(base.replace(scheme=scheme) if scheme in ("http", "https") else base)


async def body_of(request: Request, most: int = limits.HTTP_BODY_BYTES) -> bytes:
    """The whole body; raises `Rejected` for one of more than `most` bytes, too slow, or cut."""
    body = bytearray()
    try:
        async with asyncio.timeout(limits.HTTP_BODY_SECONDS):
            async for part in request.stream():
                body += part
                if len(body) > most:
                    raise _large(most)
    except TimeoutError:
        raise _slow() from None
    except ClientDisconnect:
        raise _cut() from None
    return bytes(body)


async def aside(job: Callable[[], T], size: int) -> T:
    """What the job gives; it runs on a thread if it is about many bytes, so that others have their turns meanwhile."""
    return await asyncio.to_thread(job) if size > _MANY_BYTES else job()


async def unless_left(request: Request, work: Coroutine[Any, Any, T]) -> T:
    """What the work comes to; it is cancelled if the caller leaves, once it takes long. The body must have been read.

    Raises `Rejected` then, which nobody hears.
    """
    working = asyncio.create_task(work)
    leaving: asyncio.Task[None] | None = None
    try:
        await asyncio.wait((working,), timeout=limits.LONG_QUERY_SECONDS)
        if not working.done():
            leaving = asyncio.create_task(disconnected(request))
            await asyncio.wait((working, leaving), return_when=asyncio.FIRST_COMPLETED)
            if not working.done():
                raise Rejected(499, "the client disconnected")
        return working.result()
    finally:
        for task in (working, leaving):
            if task is not None and not task.done():
                task.cancel()
                await asyncio.wait((task,))


async def disconnected(request: Request) -> None:
    """Return once the client has disconnected. The body must have been read."""
    while (await request.receive())["type"] != "http.disconnect":
        pass


async def parts_of(request: Request, most: int) -> AsyncGenerator[bytes]:
    """The body as it comes; raises `Rejected` for one of more than `most` bytes, one that pauses too long, or cut."""
    stream, size = request.stream(), 0
    while True:
        part = await _part(stream)
        if part is None:
            return
        size += len(part)
        if size > most:
            raise _large(most)
        yield part


async def blocks_of(parts: AsyncGenerator[bytes], size: int) -> AsyncGenerator[bytes]:
    """The same bytes in blocks of at least `size`, but for the last."""
    block = bytearray()
    async for part in parts:
        block += part
        if len(block) >= size:
            yield bytes(block)
            block.clear()
    if block:
        yield bytes(block)


async def _part(stream: AsyncGenerator[bytes]) -> bytes | None:
    try:
        async with asyncio.timeout(limits.HTTP_BODY_SECONDS):
            return await anext(stream, None)
    except TimeoutError:
        raise _slow() from None
    except ClientDisconnect:
        raise _cut() from None


def _large(most: int) -> Rejected:
    return Rejected(413, f"the request body is over the limit of {most:,} bytes. Nothing was run.")


def _cut() -> Rejected:
    return Rejected(400, "the client disconnected before it sent the whole request body. Nothing was run.")


def _slow() -> Rejected:
    return Rejected(
        408,
        f"timed out after {limits.HTTP_BODY_SECONDS:g} s waiting for the request body. Nothing was run. Try again.",
    )


_UUID: Final = re.compile(r"[0-9a-f]{8}(-[0-9a-f]{4}){3}-[0-9a-f]{12}", re.IGNORECASE)
_ID: Final = re.compile(r"[0-9a-f]{32}", re.IGNORECASE)
_CUTS: Final = (0, 8, 12, 16, 20, 32)


def uuid_of(database_id: str) -> str:
    """The id as these routes show it."""
    return "-".join(database_id[begin:end] for begin, end in pairwise(_CUTS))


def plain_name(text: str) -> str:
    """What a caller named: an id if it has the form of one, with or without dashes, else a name."""
    return text.replace("-", "").lower() if _is_id(text) else text


def new_name(text: str) -> str:
    """`text`, if a database may be made here with that name; raises `ParameterError`, for what looks like an id too."""
    if _is_id(text):
        raise ParameterError(
            f"{text!r} is not a valid database name, because it has the form of a database id"
        )
    try:
        return database_name(text)
    except InvalidName as error:
        raise ParameterError(error.summary) from error


def _is_id(text: str) -> bool:
    return bool(_UUID.fullmatch(text) or _ID.fullmatch(text))
