"""Queries and answers as they travel between router, primary and replica, and what routers learn from them.

SQLite would misread or choke on some queries, which it must not even see (`check`): a NUL ends SQL text early and
hides what follows it from SQLite's text functions; lone surrogates have no UTF-8; integers past 64 bits have no SQLite
type. A NaN is stored as NULL, as SQLite does. D1 takes a NUL in a value.

Nothing but the text of its statements tells a read whose answer was lost from a write: so `Learned` remembers texts.
"""

from __future__ import annotations

import enum
import re
from collections import OrderedDict
from collections.abc import Iterable, Sequence
from functools import lru_cache
from itertools import chain
from typing import TYPE_CHECKING, Any, Final, TypeVar

import msgspec

from raylite.policies import limits
from raylite.policies.errors import Invalid, LimitExceeded, ParameterError, StatementError

if TYPE_CHECKING:
    Value = None | int | float | str | bytes
else:
    Value = Any  # msgspec has no union of text and bytes: it reads anything, and `check_values` judges that


_VALUES: Final = frozenset({type(None), bool, int, float, str, bytes})


def check_values(rows: Iterable[Iterable[object]]) -> None:
    """Raises TypeError if one of these is none of SQLite's values."""
    if not _VALUES.issuperset(map(type, chain.from_iterable(rows))):
        raise TypeError("a value has a type that SQLite does not support")


class Mode(enum.StrEnum):
    """RUN: one statement; BATCH: statements in one transaction; MANY: one statement with many rows of values, in one
    transaction; SCRIPT: SQL text of many statements, each its own; COMMIT, ROLLBACK: the end of a transaction that its
    caller has opened; SETTLE: what came of the write that has the query's key, which does not run from here on."""

    RUN = "run"
    BATCH = "batch"
    MANY = "many"
    SCRIPT = "script"
    COMMIT = "commit"
    ROLLBACK = "rollback"
    SETTLE = "settle"


class Dialect(enum.StrEnum):
    """Whose rules for SQL hold: raylite's own, or those of Cloudflare's D1 (docs/guides/moving-from-d1.md)."""

    RAYLITE = "raylite"
    D1 = "d1"


class Statement(msgspec.Struct, frozen=True, array_like=True):
    """SQL text and its positional parameters. rows: for MANY, those of each run."""

    sql: str
    params: tuple[Value, ...] = ()
    rows: tuple[tuple[Value, ...], ...] = ()


class Query(msgspec.Struct, frozen=True, array_like=True, tag=True):
    """One query of one session.

    bookmark: text of the newest bookmark that the session has seen, or "" for none; seconds: how long the caller
    waits from now on; primary: answer from the primary only; at: text of the bookmark whose state is to be read, ""
    for the current one.

    key: 16 random bytes that all attempts at one query have in common, empty for a query that is sent once; since:
    text of the newest bookmark that the router had seen before any attempt that may have run, or "": where the key of
    an entry behind it may be forgotten nobody can say whether this was run, so it is not; repeated: one may have run.
    dialect: never D1 for a script. number: by which it is known to `raylite queries` and can be cancelled, the same for
    all attempts; 0 for one that is too short for that. trace: the span that it belongs to (W3C's traceparent), or "".

    transaction: random bytes that name the transaction which its caller has opened, and in which it runs, or none;
    step: how many queries that has had before; the first one begins it. only_reads: its caller may not write.
    recalls: what `last_insert_rowid()` and `changes()` are to its session, None: what they are to whoever wrote last.
    expect_read: run it on a read-only connection. It never writes: if it would, the response is `NEEDS_WRITER`.
    """

    database: str
    mode: Mode
    statements: tuple[Statement, ...]
    bookmark: str
    seconds: float
    primary: bool = False
    at: str = ""
    key: bytes = b""
    since: str = ""
    repeated: bool = False
    dialect: Dialect = Dialect.RAYLITE
    number: int = 0
    trace: str = ""
    transaction: bytes = b""
    step: int = 0
    only_reads: bool = False
    recalls: tuple[int, int] | None = None
    expect_read: bool = False


_SMALLEST: Final = -(1 << 63)
_LARGEST: Final = (1 << 63) - 1
_SMALL: Final = 64 << 10
_NUMBERS_AND_NULL: Final = frozenset({float, bool, type(None)})
_SIZED: Final = (str, bytes)
_USUAL: Final = _NUMBERS_AND_NULL | {int, str}


def check(query: Query) -> None:
    """Raises `Invalid` when the query breaks a limit or holds a value that SQLite cannot."""
    count = len(query.statements)
    if query.mode is Mode.BATCH:
        if count > limits.BATCH_STATEMENTS:
            raise LimitExceeded(
                "the batch",
                count,
                limits.BATCH_STATEMENTS,
                "statements",
                "Split the batch into smaller batches.",
            )
    elif count != 1:
        raise StatementError(
            f"only a batch can have several SQL strings, but this request has {count} instead of one"
        )
    script = query.mode is Mode.SCRIPT
    limit = limits.SCRIPT_BYTES if script else limits.SQL_BYTES
    for statement in query.statements:
        sql = statement.sql
        size = len(sql) if sql.isascii() else _utf8_bytes(sql)
        if size < 0:
            raise StatementError(
                "the SQL cannot be encoded as UTF-8, because it contains a lone surrogate", 1, _first_bad(sql)
            )
        if size > limit:
            advice = "Split the statement, or bind large values as parameters."
            if script:
                advice = "Split the script, or load it with `import_file()` in Python or `raylite import`."
            raise LimitExceeded("the length of the SQL", size, limit, "bytes", advice)
        if "\0" in sql:
            raise StatementError("the SQL contains a NUL character", 1, sql.index("\0"))
        if statement.params:
            _check_params(statement.params, query.dialect)
            if script:
                raise ParameterError("a script cannot have bound parameters")
        if query.mode is Mode.MANY:
            _check_rows(statement.rows, query.dialect)


def is_small(params: Sequence[Value]) -> bool:
    """Whether a statement may be kept compiled with these: SQLite keeps the values with it until it is used again."""
    return max([len(one) for one in params if isinstance(one, _SIZED)], default=0) <= _SMALL


def _check_rows(rows: Sequence[tuple[Value, ...]], dialect: Dialect) -> None:
    """As `_check_params`, but all at once as long as all is well."""
    if not rows:
        raise ParameterError("run_many() needs at least one row of parameters")
    if len(rows) > limits.MANY_ROWS:
        raise LimitExceeded("the number of parameter rows", len(rows), limits.MANY_ROWS, "rows")
    values = list(chain.from_iterable(rows))
    numbers = [one for one in values if isinstance(one, int)]
    text = "".join([one for one in values if isinstance(one, str)])
    is_usual = _USUAL.issuperset(map(type, values)) and text.isascii() and "\0" not in text
    is_usual = is_usual and len(text) <= limits.VALUE_BYTES and max(map(len, rows)) <= limits.PARAMETERS
    if is_usual and min(numbers, default=0) >= _SMALLEST and max(numbers, default=0) <= _LARGEST:
        return
    for number, row in enumerate(rows, 1):
        try:
            _check_params(row, dialect)
        except ParameterError as error:
            raise ParameterError(f"row {number}: {error.message}") from None


def _check_params(params: Sequence[Value], dialect: Dialect) -> None:
    if len(params) > limits.PARAMETERS:
        raise LimitExceeded("the number of bound parameters", len(params), limits.PARAMETERS, "parameters")
    for position, value in enumerate(params, 1):
        if value.__class__ not in _NUMBERS_AND_NULL:
            problem = _problem(value, position, dialect)
            if problem is not None:
                raise problem


def _problem(value: object, position: int, dialect: Dialect) -> Invalid | None:
    where = f"parameter {position}"
    if isinstance(value, int):
        return (
            None
            if _SMALLEST <= value <= _LARGEST
            else ParameterError(f"{where}: {_short(value)} does not fit in a signed 64-bit integer")
        )
    if isinstance(value, float):
        return None
    if isinstance(value, bytes):
        return _too_big(where, len(value))
    if not isinstance(value, str):
        kind = type(value).__name__
        return ParameterError(f"{where}: unsupported type {kind}; expected None, int, float, str or bytes")
    size = len(value) if value.isascii() else _utf8_bytes(value)
    if size < 0:
        return ParameterError(
            f"{where}: the lone surrogate at index {_first_bad(value)} cannot be encoded as UTF-8"
        )
    if "\0" in value and dialect is not Dialect.D1:
        at = value.index("\0")
        return ParameterError(
            f"{where}: the string contains a NUL character at index {at}, where SQLite's text functions would stop; "
            "bind the value as bytes instead"
        )
    return _too_big(where, size)


def _too_big(where: str, size: int) -> LimitExceeded | None:
    if size <= limits.VALUE_BYTES:
        return None
    return LimitExceeded(where, size, limits.VALUE_BYTES, "bytes", "Split the value across several rows.")


def _short(value: int) -> str:
    return str(value) if abs(value) < 1 << 128 else f"an integer of {value.bit_length()} bits"


def _utf8_bytes(text: str) -> int:
    try:
        return len(text.encode())
    except UnicodeEncodeError:
        return -1


def _first_bad(text: str) -> int:
    return next(index for index, character in enumerate(text) if "\ud800" <= character <= "\udfff")


class StatementMeta(msgspec.Struct, frozen=True, array_like=True):
    """What one statement did.

    duration_ms: SQLite's time; changes: rows that this statement changed; last_row_id: of the last INSERT;
    size_after: database size in bytes; rows_read, rows_written: estimates (docs/reference/python.md), None if unknown;
    own_changes: those of `changes` that are not of triggers and foreign key actions.
    """

    duration_ms: float
    changes: int
    last_row_id: int
    changed_db: bool
    size_after: int
    rows_read: int | None
    rows_written: int | None
    own_changes: int = 0


class Rows(msgspec.Struct, frozen=True, array_like=True):
    """The rows of one statement. columns: names in order; each row as long as columns."""

    columns: tuple[str, ...]
    rows: list[tuple[Value, ...]]
    meta: StatementMeta


class Answer(msgspec.Struct, frozen=True, array_like=True, tag=True):
    """The answer to a query: one `Rows` a statement; bookmark: text of the entry that it may have seen.

    wrote: a statement was not read-only, so the next query of that text belongs to the primary.
    """

    results: list[Rows]
    bookmark: str
    served_by: str
    region: str
    primary: bool
    wrote: bool


class Failure(msgspec.Struct, frozen=True, array_like=True, tag=True):
    """An error on the wire: its class in `policies.errors` and its fields. bookmark: as in `Answer`, or ""."""

    error: str
    fields: tuple[str | int | float, ...]
    bookmark: str = ""


NEEDS_WRITER: Final = Failure("NeedsWriter", ())
"""The response to a query with `expect_read` that can write. Nothing was applied. The client resends it as a write."""


Known = TypeVar("Known")


class Texts(OrderedDict[str, Known]):
    """What is known of the newest texts, at most `bound`; long ones are not worth their memory."""

    def __init__(self, bound: int) -> None:
        super().__init__()
        self._bound = bound

    def note(self, text: str, known: Known) -> None:
        """Remember this of it, as the newest."""
        if len(text) > limits.REMEMBERED_TEXT_CHARACTERS:
            return
        self.pop(text, None)  # in this order no other thread is in the way
        self[text] = known
        if len(self) > self._bound:
            self.popitem(last=False)


_LITERALS: Final = re.compile(
    r"""("(?:[^"]|"")*"|`[^`]*`|\[[^\]]*(?:\]|$))|x?'(?:[^']|'')*(?:'|$)|(?<![\w?:@$.])\d+(?:\.\d*)?(?:e[+-]?\d+)?\b""",
    re.IGNORECASE,
)
_ROWS: Final = re.compile(r"\s*(?:SELECT|INSERT|UPDATE|DELETE|REPLACE|WITH)\b", re.IGNORECASE)
_VARIABLES: Final = frozenset("$@#:")


def without_literals(sql: str) -> str:
    """The text with a parameter for each of its values, so that runs with other values count as the same text's."""
    return _LITERALS.sub(lambda found: found[1] or "?", sql)


@lru_cache(limits.REMEMBERED_TEXTS // 4)
def form(sql: str) -> str:
    """What texts have in common that differ in their values alone, so that one of them tells of the others.

    It is the text itself if that is long, where values may decide what it does, as a PRAGMA's, and where a comment or
    the name of a variable may hide a quotation mark: then statements would pass for values.
    """
    if len(sql) > limits.TALLIED_CHARACTERS or "--" in sql or "/*" in sql or not _ROWS.match(sql):
        return sql
    found = without_literals(sql)
    return found if _VARIABLES.isdisjoint(found) else sql


_WRITE: Final = (Mode.SCRIPT, Mode.MANY, Mode.COMMIT)
"""What these run is for the primary."""


class Does(enum.Enum):
    """What a text did when it ran last. GLANCES: it only read, and took SQLite little time."""

    READS = enum.auto()
    GLANCES = enum.auto()
    WRITES = enum.auto()


_READ: Final = (Does.READS, Does.GLANCES)


class Learned:
    """Which texts read and which write, as answers for one database have said; others are not known.

    Only SQLite decides: a text is a read after an answer said that nothing in its query was a write, and a write
    after it was alone in one that was, or changed the database. So is another text of the same `form`.
    newest: text of the newest bookmark seen, or "".
    """

    def __init__(self, bound: int = limits.REMEMBERED_TEXTS) -> None:
        self.newest = ""
        self._texts: Texts[Does] = Texts(bound)

    def reads(self, query: Query) -> bool:
        """Whether it is certain that no statement of the query writes."""
        if query.mode in _WRITE:
            return False
        does = self._texts.get
        return all((does(one.sql) or does(form(one.sql))) in _READ for one in query.statements)

    def writes(self, query: Query) -> bool:
        """Whether a statement of the query is known to write."""
        if query.mode in _WRITE:
            return True
        does = self._texts.get
        return any((does(one.sql) or does(form(one.sql))) is Does.WRITES for one in query.statements)

    def is_quick(self, statements: Sequence[Statement]) -> bool:
        """Whether all of these only read, and took SQLite little time when they ran last."""
        does = self._texts.get
        return all((does(one.sql) or does(form(one.sql))) is Does.GLANCES for one in statements)

    def learn(self, query: Query, answer: Answer) -> None:
        """Takes in what an answer says about its query's texts.

        In a batch that wrote only the changes tell which did; of a statement that changed nothing it is not known.
        """
        if query.mode in (Mode.SCRIPT, Mode.COMMIT, Mode.ROLLBACK):
            return
        for one, rows in zip(query.statements, answer.results, strict=True):
            if not answer.wrote:
                does = Does.GLANCES if rows.meta.duration_ms < limits.QUICK_READ_MS else Does.READS
            elif rows.meta.changed_db or len(query.statements) == 1:
                does = Does.WRITES
            else:
                continue
            if one.sql not in self._texts:
                self._texts.note(form(one.sql), does)
            self._texts.note(one.sql, does)
