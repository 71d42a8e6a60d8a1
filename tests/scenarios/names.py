"""Short names for the entries, positions and members in scenarios, and values printed with these names.

`2/5` is the entry of epoch 2 with sequence number 5, and the position at its end. `2/5.0` is the first of that entry's
chunks. A letter (`2/5b`) tells apart entries that share both numbers. `0/0` is the start of every log. `a` is the first
incarnation of follower a, and `a.2` the second.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Mapping, Sequence
from typing import cast

import msgspec

from raylite.protocol.bookmark import Bookmark, empty_log_bookmark
from raylite.protocol.quorum import Member, Members
from raylite.protocol.replication import messages as m
from raylite.protocol.replication.chunk import (
    Chunk,
    ChunkHeader,
    ChunkPages,
    EntryKind,
    encode,
    encode_members,
    parse_chunk_metadata,
)
from raylite.protocol.replication.log_base import LogBase

DATABASE = "db"
CHUNK_BYTES = 100
_ENTRY = re.compile(
    r"(?P<name>(?P<epoch>\d+)/(?P<sequence>\d+)[a-z]?)(\*(?P<count>\d+))?(\{(?P<members>.*)\})?"
)
_POSITION = re.compile(r"\w{8}-\w{8}-\w{8}-\w{32}")
_HEAD_BYTES = 48
_HIDDEN = frozenset({"database_id", "encoded"})


class NewChunk(msgspec.Struct, frozen=True):
    """A chunk, its encoded bytes, and the position before it."""

    chunk: Chunk
    encoded: bytes
    before: Bookmark


class Entries:
    """All entries that a scenario has created, by name.

    Every chunk has `MAX_LOG_CHUNK_BYTES`, except in a MEMBERS entry.
    """

    def __init__(self) -> None:
        start = empty_log_bookmark(DATABASE)
        self.positions: dict[str, Bookmark] = {"0/0": start}
        self.made: dict[str, NewChunk] = {}
        self._names: dict[object, str] = {start: "0/0"}

    def make(self, after: Bookmark, texts: Sequence[str]) -> list[Chunk]:
        """Create consecutive entries and return their chunks. `2/5*3` has three, and `2/6{a,b,c|b,c,d}` has members."""
        chunks: list[Chunk] = []
        for text in texts:
            for name, encoded in _encoded(text):
                before = chunks[-1].position if chunks else after
                chunk = parse_chunk_metadata(before, encoded)
                if name in self.made:
                    raise ValueError(f"{name} is made already")
                self.made[name] = NewChunk(chunk, encoded, before)
                self.positions[name] = chunk.position
                self._names[chunk.position] = self._names[encoded] = name
                chunks.append(chunk)
        return chunks

    def path(self, name: str) -> list[Chunk]:
        """Return all chunks from the start of the log up to this position."""
        path: list[Chunk] = []
        while name != "0/0":
            path.append(self.made[name].chunk)
            name = self._names[self.made[name].before]
        return path[::-1]

    def encoded(self, text: str) -> bytes:
        """Return the bytes of a chunk. A `~` after its name flips one bit."""
        data = self.made[text.rstrip("~")].encoded
        return data[:-1] + bytes([data[-1] ^ 1]) if text.endswith("~") else data

    def name_of(self, value: object) -> str:
        """Return the name of a position or of a chunk's bytes."""
        return self._names.get(value) or ("???" if isinstance(value, bytes) else str(value))

    def message(
        self, kind: str, sender: str, receiver: str, options: Mapping[str, str]
    ) -> m.ReplicationMessage:
        """A message of this kind; what `options` lacks is zero, empty, or follows from the rest."""
        make: type[msgspec.Struct] = getattr(m, kind)
        given = {"incarnation": member_of(receiver).incarnation, "replica_actor_name": sender, **options}
        if kind == "AppendRequest":
            chunks = given.get("chunks", "").rstrip("~").split(",")
            given.setdefault(
                "previous_position", self._names[self.made[chunks[0]].before] if chunks[0] else "0/0"
            )
            given.setdefault("end_position", chunks[-1] or given["previous_position"])
        fields = [one for one in msgspec.structs.fields(make) if one.name in given or one.required]
        values = {one.name: self._value(one.name, given.get(one.name), one.type) for one in fields}
        return cast("Callable[..., m.ReplicationMessage]", make)(**values)

    def _value(self, field: str, text: str | None, kind: object) -> object:
        match field, kind:
            case "database_id", _:
                return DATABASE
            case "chunks", _:
                return [self.encoded(one) for one in text.split(",")] if text else []
            case "members", _:
                return members_of(text or "a,b,c")
            case "epoch_table", _:
                pairs = (one.split(":") for one in (text or "").split(","))
                return tuple((int(epoch), int(first)) for epoch, first in pairs)
            case "new_log_base" | "log_base_metadata", _ if kind is not Bookmark:
                return LogBase(self.positions[text], members_of("a,b,c")) if text else None
            case _ if kind in (Bookmark, Bookmark | None):
                return self.positions[text or "0/0"]
            case _ if kind is bool:
                return text == "yes"
            case _ if kind is int:
                return int(text or 0)
            case _ if kind in (float, float | None):
                return float(text or 0)
            case _:
                return text or ""

    def show(self, value: object) -> str:
        """A value as scenarios print it; what is empty, zero or a default prints nothing."""
        match value:
            case Bookmark() | bytes():
                return self.name_of(value)
            case LogBase():
                return f"{self.name_of(value.position)}{self.show(value.members)}"
            case Chunk():
                return self.name_of(value.position)
            case Member():
                return name_of(value)
            case Members():
                return "{" + "|".join(",".join(map(name_of, part)) for part in value.voting_sets) + "}"
            case bool():
                return "yes" if value else "no"
            case float():
                return f"{value:g}"
            case msgspec.Struct():
                return " ".join([type(value).__name__, *self._fields(value)])
            case (int() as epoch, int() as first):
                return f"{epoch}:{first}"
            case list() | tuple():
                return ",".join(map(self.show, cast("Sequence[object]", value)))
            case Exception():
                return type(value).__name__
            case _:
                return _POSITION.sub(lambda text: self.name_of(Bookmark.parse(text[0])), str(value))

    def _fields(self, value: msgspec.Struct) -> list[str]:
        fields = [(field, getattr(value, field.name)) for field in msgspec.structs.fields(value)]
        return [
            f"{field.name}={self.show(one)}"
            for field, one in fields
            if field.name not in _HIDDEN
            and one != field.default
            and (one or one is False)
            and not (field.name == "incarnation" and str(one).endswith(".1"))
        ]


def _encoded(text: str) -> list[tuple[str, bytes]]:
    found = _ENTRY.fullmatch(text)
    if found is None:
        raise ValueError(f"{text} is no entry")
    name, count = found["name"], int(found["count"] or 1)
    members = encode_members(members_of(found["members"])) if found["members"] else b""
    made: list[tuple[str, bytes]] = []
    for number in range(count):
        chunk = name if number == count - 1 else f"{name}.{number}"
        content = chunk.encode().ljust(CHUNK_BYTES - _HEAD_BYTES)
        header = ChunkHeader(
            EntryKind.MEMBERS if members else EntryKind.WRITE, chunk == name, int(found["epoch"]),
            int(found["sequence"]), number, int(found["sequence"]), len(content), 1, members,
        )  # fmt: skip
        made.append((chunk, encode(header, ChunkPages([1], [content]))))
    return made


def member_of(name: str) -> Member:
    """The member of this name."""
    follower, _, joined = name.partition(".")
    return Member(follower, f"{follower}.{joined or 1}")


def name_of(member: Member) -> str:
    """The name of this member."""
    return member.incarnation.removesuffix(".1")


def members_of(text: str) -> Members:
    """The members of `a,b,c`, or `a,b,c|b,c,d` while they change."""
    now, _, following = text.partition("|")
    return Members(*(tuple(map(member_of, part.split(","))) for part in (now, following) if part))
