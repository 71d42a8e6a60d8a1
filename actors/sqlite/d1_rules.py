"""The limits, PRAGMAs, functions and names that Cloudflare D1 allows in SQL.

They follow the D1 service in workerd (https://developers.cloudflare.com/d1/sql-api/sql-statements/ and
https://developers.cloudflare.com/d1/platform/limits/), and tests/compat/d1_corpus compares the two. They apply in
addition to the rules in `authorizer`.
"""

from __future__ import annotations

import re
from typing import Final

import apsw

from raylite.protocol import limits

D1_SQLITE_LIMITS: Final[dict[int, int]] = {
    apsw.SQLITE_LIMIT_SQL_LENGTH: limits.D1_SQL_BYTES,
    apsw.SQLITE_LIMIT_VARIABLE_NUMBER: 100,
    apsw.SQLITE_LIMIT_COLUMN: 100,
    apsw.SQLITE_LIMIT_EXPR_DEPTH: 100,
    apsw.SQLITE_LIMIT_COMPOUND_SELECT: 5,
    apsw.SQLITE_LIMIT_LIKE_PATTERN_LENGTH: 50,
    apsw.SQLITE_LIMIT_FUNCTION_ARG: 127,
    apsw.SQLITE_LIMIT_TRIGGER_DEPTH: 10,
}
"""Cloudflare D1's value for each SQLITE_LIMIT_* constant. The lengths of SQL and of LIKE patterns are in bytes."""

_NO_ARGUMENT_PATTERN: Final = re.compile(r"(?!)")
_ANY_ARGUMENT_PATTERN: Final = re.compile(r".*", re.DOTALL)
_BOOLEAN_ARGUMENT_PATTERN: Final = re.compile(r"0|1|on|off|yes|no|true|false", re.IGNORECASE)
_INTEGER_ARGUMENT_PATTERN: Final = re.compile(r"-?\d+")

_PRAGMAS_WITH_OPTIONAL_ARGUMENT: Final[dict[str, re.Pattern[str]]] = {
    "data_version": _NO_ARGUMENT_PATTERN,
    "page_size": _NO_ARGUMENT_PATTERN,
    "defer_foreign_keys": _BOOLEAN_ARGUMENT_PATTERN,
    "foreign_keys": _BOOLEAN_ARGUMENT_PATTERN,
    "ignore_check_constraints": _BOOLEAN_ARGUMENT_PATTERN,
    "legacy_alter_table": _BOOLEAN_ARGUMENT_PATTERN,
    "recursive_triggers": _BOOLEAN_ARGUMENT_PATTERN,
    "reverse_unordered_selects": _BOOLEAN_ARGUMENT_PATTERN,
    "foreign_key_check": _ANY_ARGUMENT_PATTERN,
    "quick_check": _ANY_ARGUMENT_PATTERN,
    "table_list": _ANY_ARGUMENT_PATTERN,
    "optimize": _INTEGER_ARGUMENT_PATTERN,
}
"""The PRAGMAs whose argument is optional, each with the pattern of the arguments that it accepts."""
_PRAGMAS_WITH_REQUIRED_ARGUMENT: Final = frozenset(
    {"foreign_key_list", "index_info", "index_list", "index_xinfo", "table_info", "table_xinfo"}
)
_ALLOWED_VIRTUAL_TABLE_MODULES: Final = frozenset({"fts5", "fts5vocab", "rtree", "rtree_i32"})
_ALLOWED_FUNCTIONS: Final = frozenset(
    {
        "->", "->>", "abs", "acos", "acosh", "asin", "asinh", "atan", "atan2", "atanh", "avg", "bm25", "ceil",
        "changes", "char", "coalesce", "concat", "concat_ws", "cos", "cosh", "count", "cume_dist",
        "current_date", "current_time", "current_timestamp", "date", "datetime", "degrees", "dense_rank", "exp",
        "first_value", "floor", "format", "glob", "group_concat", "hex", "highlight", "ifnull", "iif", "instr",
        "json", "json_array", "json_array_length", "json_extract", "json_group_array", "json_group_object",
        "json_insert", "json_object", "json_patch", "json_quote", "json_remove", "json_replace", "json_set",
        "json_type", "json_valid", "jsonb", "jsonb_array", "jsonb_extract", "jsonb_group_array",
        "jsonb_group_object", "jsonb_insert", "jsonb_object", "jsonb_patch", "jsonb_remove", "jsonb_replace",
        "jsonb_set", "julianday", "lag", "last_insert_rowid", "last_value", "lead", "length", "like",
        "likelihood", "likely", "ln", "log", "log2", "lower", "ltrim", "match", "max", "min", "mod",
        "nth_value", "ntile", "nullif", "octet_length", "percent_rank", "pi", "pow", "printf", "quote",
        "radians", "random", "randomblob", "rank", "replace", "round", "row_number", "rtreecheck", "rtrim",
        "sign", "sin", "sinh", "snippet", "sqrt", "strftime", "string_agg", "substr", "substring", "sum", "tan",
        "tanh", "time", "timediff", "total", "total_changes", "trim", "trunc", "typeof", "unhex", "unicode",
        "unixepoch", "unlikely", "upper", "zeroblob",
    }
)  # fmt: skip
_ALTER_TABLE_FUNCTIONS: Final = frozenset(
    {
        "sqlite_drop_column", "sqlite_fail", "sqlite_rename_column", "sqlite_rename_quotefix", "sqlite_rename_table",
        "sqlite_rename_test",
    }
)  # fmt: skip
"""The functions that SQLite calls for ALTER TABLE. SQLite does not let a user's SQL call them."""
_VECTOR_SEARCH_FUNCTIONS: Final = frozenset(
    {
        "raylite_vector_candidates", "raylite_vector_changed", "raylite_vector_check", "raylite_vector_indexes",
        "raylite_vector_metric", "vec1_cos_distance", "vec1_from_json", "vec1_l2_distance", "vec1_to_json",
    }
)  # fmt: skip
"""The vector functions, which are allowed although Cloudflare D1 lacks them.

The triggers of a vector index call some.
"""
_RESERVED_NAME_PREFIX: Final = "_cf_"


def allows_function(name: str) -> bool:
    """Return whether SQL in the Cloudflare D1 dialect may call this function."""
    return (
        name.lower() in _ALLOWED_FUNCTIONS
        or name in _ALTER_TABLE_FUNCTIONS
        or name.lower() in _VECTOR_SEARCH_FUNCTIONS
    )


def allows_pragma(name: str, argument: str | None) -> bool:
    """Return whether Cloudflare D1 allows this PRAGMA with this argument. `name` must be in lower case."""
    if name in _PRAGMAS_WITH_REQUIRED_ARGUMENT:
        return argument is not None
    shape = _PRAGMAS_WITH_OPTIONAL_ARGUMENT.get(name)
    return shape is not None and (argument is None or shape.fullmatch(argument) is not None)


def allows_virtual_table_module(name: str) -> bool:
    """Return whether SQL in the Cloudflare D1 dialect may create a virtual table with this module."""
    return name.lower() in _ALLOWED_VIRTUAL_TABLE_MODULES


def allows_object_name(name: str) -> bool:
    """Return whether Cloudflare D1 allows this name for a table, index, view or trigger."""
    return not name.lower().startswith(_RESERVED_NAME_PREFIX)
