"""Keep users' SQL away from the objects of vector indexes.

SQLite does not protect vec1's backing tables, and its authorizer cannot tell vec1's statements from a user's. It also
reports neither the parent of a foreign key nor every table of a join. So this check reads the SQL text. That suffices,
because SQL can reach an object only through a statement that names it.
"""

from __future__ import annotations

import re
from collections.abc import Iterator
from typing import Final

from raylite.protocol.errors import NotAllowed
from raylite.protocol.features.vectors import (
    INDEX_DDL_REQUESTS_SCHEMA_SQL,
    INDEX_DDL_REQUESTS_TABLE,
    VECTOR_SCHEMA_OBJECT_PREFIX,
    is_vector_index_object,
)
from raylite.protocol.sql.tokens import TokenKind, first_word, tokens, unquote_token

USE_VECTOR_API_ADVICE: Final = "Use `create_vector_index`, `drop_vector_index` and `vector_search` instead."
_VEC1_TABLE_NAME_PATTERN: Final = re.compile(rf"{VECTOR_SCHEMA_OBJECT_PREFIX}\d+")
_SELECT_AND_DML_KEYWORDS: Final = frozenset(
    {"SELECT", "INSERT", "REPLACE", "UPDATE", "DELETE", "WITH", "VALUES"}
)
_MAX_NAME_CHARACTERS_IN_ERROR: Final = 80


def check_vector_object_access(sql: str, *, readonly: bool) -> None:
    """Raise `NotAllowed` if a user's statement misuses a vector index's internal tables, indexes or triggers.

    A read may name any of them except the virtual table of the vec1 extension. A write may name none,
    except to create, or insert into, the table of requests to create or drop vector indexes. A read-only
    PRAGMA is always allowed.
    """
    word = first_word(sql)
    if (readonly and word == "PRAGMA") or creates_index_ddl_requests_table(sql):
        return
    for name in vector_object_names_in(sql):
        if readonly and not _VEC1_TABLE_NAME_PATTERN.fullmatch(name):
            continue
        if word != "INSERT" or name != INDEX_DDL_REQUESTS_TABLE:
            raise _reserved_name_error(name)


def check_not_vector_table(name: str) -> None:
    """Raise `NotAllowed` if `name` is reserved for vector indexes, whose tables users must not load rows into."""
    if is_vector_index_object(name):
        raise _reserved_name_error(name)


def vector_object_names_in(sql: str) -> Iterator[str]:
    """Yield, in lower case, each SQL token that could name a vector index's internal table, index or trigger.

    String literals count too, because SQLite accepts them as identifiers. They are skipped only where they
    must be values: in a query or row change, after `=` or in a list that precedes any FROM.
    """
    has_values = first_word(sql) in _SELECT_AND_DML_KEYWORDS
    previous = ""
    has_from = False
    for token in tokens(sql):
        is_value = has_values and (previous == "=" or (previous in ("(", ",") and not has_from))
        if not (token.kind is TokenKind.STRING and is_value) and is_vector_index_object(
            name := unquote_token(token)
        ):
            yield name.lower()
        previous = token.text
        has_from = has_from or token.text.upper() == "FROM"


def creates_index_ddl_requests_table(sql: str) -> bool:
    """Return whether the SQL creates raylite's internal table of requests to create or drop vector indexes.

    It matches the statement both as raylite writes it and as SQLite stores it in the schema.
    """
    text = sql.strip().removesuffix(";")
    return text in (
        INDEX_DDL_REQUESTS_SCHEMA_SQL,
        INDEX_DDL_REQUESTS_SCHEMA_SQL.replace(" IF NOT EXISTS", ""),
    )


def _reserved_name_error(name: str) -> NotAllowed:
    return NotAllowed(
        f"using {name[:_MAX_NAME_CHARACTERS_IN_ERROR]!r}, a name that is reserved for vector indexes,",
        USE_VECTOR_API_ADVICE,
    )
