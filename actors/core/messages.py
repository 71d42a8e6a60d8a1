"""What leaders, followers and replicas say to each other.

Every message is a frozen, tagged struct; the stream encodes it as MessagePack and decodes by these types, so a
peer can send nothing else. `number` is echoed in the answer: by it a leader knows when it sent what was answered.
"""

from __future__ import annotations

import msgspec

from raylite.actors.core.log_index import Base
from raylite.policies.bookmark import Bookmark
from raylite.policies.quorum import Members

MIN_LEASE_SECONDS = 2.0
"""The lease that every follower grants at least, and the only lease that a primary relies on.

This is part of the protocol and not a setting. It keeps reads safe when processes have different `lease_seconds`, and
when a follower restarts with a lower value. Changing it requires a new protocol version.
"""


class Message(msgspec.Struct, frozen=True, array_like=True, tag=True):
    """Base of all relay messages. database: its id."""

    database: str


# To followers


class Join(Message, frozen=True):
    """Make an incarnation and an empty log for this database; the same id gives the same again.

    former: an incarnation whose log counts no more, for the database was rebuilt without it: it makes way.
    """

    former: str = ""


class Bootstrap(Message, frozen=True):
    """Make `members` the base of this incarnation's empty log, once.

    The log of a fork, or of a database that was rebuilt, begins behind `base`, whose epoch is thereby promised.
    """

    incarnation: str
    members: Members
    base: Base | None = None


class Promise(Message, frozen=True):
    """Promise `epoch`: accept no lower one any more. directory: id of the directory whose lock the asker holds."""

    incarnation: str
    number: int
    epoch: int
    directory: str


class Append(Message, frozen=True):
    """Put `chunks` behind `previous`; with no pieces a heartbeat.

    position: where the last of them ends (`previous` if there are none); the receiver computes it too and compares.
    committed: the leader's newest confirmed entry; committed_us: the leader's wall clock at that confirmation.
    To a replica, `incarnation` is empty, and `committed` is never behind `position`.
    The first message of a connection has
    `epochs` too (see `Promised`), and `newest`: what `committed` would be without that.
    on_demand: the leader sends no periodic heartbeats, so its silence must not be reported.
    """

    incarnation: str
    number: int
    epoch: int
    directory: str
    previous: Bookmark
    chunks: list[bytes]
    position: Bookmark
    committed: Bookmark
    committed_us: int = 0
    epochs: tuple[tuple[int, int], ...] = ()
    newest: Bookmark | None = None
    on_demand: bool = False


class Read(Message, frozen=True):
    """Ask for pieces that follow `after`, up to about `limit` bytes (at least one piece if there is one)."""

    incarnation: str
    after: Bookmark
    limit: int


class Rebase(Message, frozen=True):
    """Let the log begin behind `base`, which is confirmed and which cold storage holds; epoch: as in `Append`.

    A follower that holds that entry, or knows one at or above it to be confirmed, changes nothing.
    """

    incarnation: str
    number: int
    epoch: int
    base: Base


class Compact(Message, frozen=True):
    """Cold storage holds everything up to `held`, a confirmed entry: the log need not, as far as it is confirmed.

    epochs: the leader's table of epochs. A follower whose confirmed mark contradicts it trims nothing.
    """

    incarnation: str
    held: Bookmark
    epochs: tuple[tuple[int, int], ...] = ()


class Release(Message, frozen=True):
    """The leader of `epoch` gives its lease up and will answer nothing any more."""

    incarnation: str
    epoch: int


class Inspect(Message, frozen=True):
    """Ask what a follower holds of this database."""


class Drop(Message, frozen=True):
    """The catalogue says, for good, that this database is deleted: hold nothing of it any more, and never again."""


class Check(Message, frozen=True):
    """Ask which of these databases, each with this follower's incarnation in it, it does not hold. database: "".

    committed: if not empty, a commit position for each holding. A log with another one also counts as not held.
    """

    holdings: tuple[tuple[str, str], ...]
    committed: tuple[Bookmark | None, ...] = ()


# To a primary


class Follow(Message, frozen=True):
    """A replica asks for the stream. confirmed: its newest confirmed entry; epoch: the highest it has seen."""

    replica: str
    region: str
    committed: Bookmark
    epoch: int


# Answers


class Joined(Message, frozen=True):
    """`incarnation` is this follower's in that database."""

    incarnation: str


class Bootstrapped(Message, frozen=True):
    """The log's base is written and synced."""


class Promised(Message, frozen=True):
    """The epoch is promised, durably. tail: the last whole entry, with that entry's own epoch.

    epochs: (epoch, sequence of its first entry), ascending, for all of the log; tail_us: the time in that entry;
    wall_us: what the follower's wall clock shows, 0 if it does not say.
    unverified_seconds: the time since the follower read this log from disk, None once a leader has brought the log up
    to date. Until then the log may come from an older disk snapshot.
    """

    number: int
    epoch: int
    tail: Bookmark
    committed: Bookmark
    base: Bookmark
    members: Members
    epochs: tuple[tuple[int, int], ...] = ()
    tail_us: int = 0
    wall_us: int = 0
    unverified_seconds: float | None = None


class Appended(Message, frozen=True):
    """The log agrees with that append up to `position`, and (a follower) all of that is synced.

    leased: the append renewed the lease; it does not while a higher promise waits for the lease to end.
    room: the disk has room for a good while; without it new writes should not be begun, but what is on its way
    may still be stored.
    founded: the log names its members; without them this follower can promise nothing.
    wall_us: what the follower's wall clock showed when the append came, 0 if it does not say.
    """

    number: int
    epoch: int
    position: Bookmark
    leased: bool = True
    room: bool = True
    founded: bool = True
    wall_us: int = 0


class DiskFull(Message, frozen=True):
    """The disk is full: nothing of that append or promise was stored, and none counts. Both numbers are echoed."""

    number: int
    epoch: int


class Mismatch(Message, frozen=True):
    """`previous` is not held, or the append would replace confirmed entries. Nothing was changed.

    tail: the last whole entry; confirmed: its confirmed mark.
    """

    number: int
    epoch: int
    tail: Bookmark
    committed: Bookmark


class Refused(Message, frozen=True):
    """The epoch is too low. epoch: the one that was promised; confirmed: a follower's mark, in reply to an append."""

    number: int
    epoch: int
    committed: Bookmark | None = None


class Unknown(Message, frozen=True):
    """This follower does not know that database and incarnation.

    gave_up: it did, and found damage; dropped: it did, and the database is deleted.
    """

    number: int
    gave_up: bool = False
    dropped: bool = False


class Chunks(Message, frozen=True):
    """Pieces that follow `after`; what lies above `committed` is unconfirmed until the leader says so."""

    after: Bookmark
    chunks: list[bytes]
    tail: Bookmark
    committed: Bookmark


class Missing(Message, frozen=True):
    """`after` is not in this log: it was cut away, trimmed, or is of another history. base, tail: what the log spans.

    start: what the log up to `base` says, if that is not the database's beginning.
    """

    after: Bookmark
    base: Bookmark
    tail: Bookmark
    start: Base | None = None


class Rebased(Message, frozen=True):
    """The log has `position` in it, or begins with it, durably. Epoch and number are those of the request."""

    number: int
    epoch: int
    position: Bookmark


class Compacted(Message, frozen=True):
    """The log begins behind `base` now."""

    base: Bookmark


class Holding(Message, frozen=True):
    """What a follower holds of a database, and whether a lease that it gave runs."""

    incarnation: str
    promised: int
    tail: Bookmark
    committed: Bookmark
    members: Members
    lease_seconds: float


class Lacking(Message, frozen=True):
    """These databases, by id, are not held, of those that were asked for."""

    databases: tuple[str, ...]


class Diverged(Message, frozen=True):
    """To a replica: what it holds is not in the log. It rebuilds."""

    epoch: int


class Released(Message, frozen=True):
    """The lease is given up."""


class Dropped(Message, frozen=True):
    """Nothing of that database is held here, durably, nor are there copies of it on this node."""


ToFollower = Join | Bootstrap | Promise | Append | Read | Rebase | Compact | Release | Inspect | Drop
FromFollower = (
    Joined
    | Bootstrapped
    | Promised
    | Appended
    | DiskFull
    | Mismatch
    | Refused
    | Unknown
    | Chunks
    | Missing
    | Rebased
    | Compacted
    | Holding
    | Released
    | Dropped
)
ReplicationMessage = ToFollower | FromFollower | Follow | Diverged | Check | Lacking
