"""The scope that each public call needs by URL, from the gateway's access rules."""

from __future__ import annotations

from raylite.gateway.http.access import Rules
from raylite.protocol import operations
from raylite.protocol.tokens import Rule


def _scope(rule: Rule) -> str:
    if rule.on_all:
        return f"`{rule.on_all.value}` for {'a pattern or ' if rule.is_filtered else ''}all databases"
    return f"`{rule.on_database[-1].value}`" if rule.on_database else ""


_SQL = f"{_scope(Rules.QUERY)}, or {_scope(Rules.WRITE)} if the SQL writes"
_CALLS = {
    "execute executemany batch exec all run run_many first raw stream": _SQL,
    "connect connect_async": f"{_scope(Rules.QUERY)}, or {_scope(operations.CreateDatabase.rule)} to create one",
    "watch changes snapshot change_feed vector_search vector_indexes pending pending_async": _scope(
        Rules.QUERY
    ),
    "transaction run_transaction create_vector_index drop_vector_index": _scope(Rules.WRITE),
    "enable_changes disable_changes set_change_retention": _scope(Rules.WRITE),
    "load": _scope(Rules.LOAD),
    "at": _scope(Rules.READ_PAST),
    "export": f"{_scope(Rules.EXPORT_FILE)}, or {_scope(Rules.QUERY)} for one table in a format such as CSV",
    "import_file apply apply_async": _scope(Rules.IMPORT),
    "create_token list_tokens revoke_token": "`admin`, wherever the tokens concerned are valid",
    "apply_all apply_all_async": f"{_scope(Rules.IMPORT)} for a pattern or all databases",
    "info span Database.usage": _scope(operations.DESCRIBE),
    "wait_for_replicas": _scope(operations.StartReplicas.rule),
    "commits": _scope(operations.ListCommits.rule),
    "raylite.usage": _scope(operations.ListUsage.rule),
    "move set_durability": _scope(operations.SetLocation.rule),
    "undelete_database": f"{_scope(operations.UndeleteDatabase.rule)}, or {_scope(Rules.RENAME)} with a new name",
    "delete_database": f"{_scope(operations.DeleteDatabase.rule)}, or {_scope(operations.EraseDatabase.rule)} to erase",
    "query_all": _scope(operations.ListDatabases.rule),
    "apply_alembic": f"{_scope(Rules.WRITE)} for a pattern or all databases",
    "call read_sql write_dataset": "not available",
}
"""A call that has the name of its operation, as `set_limits` has that of `SetLimits`, needs no entry."""
_SCOPES = {kind.operation_id(): _scope(kind.rule) for kind in operations.admin_operations()}
_SCOPES |= {name: scope for names, scope in _CALLS.items() for name in names.split()}
_OWNERS = ("raylite", "raylite.migrations", "Database", "Session", "Statement")


def scope_by_url(heading: str) -> str:
    """Describe the scope of a call such as `Database.fork`. Return "" if it has none of its own."""
    owner, _, name = heading.rpartition(".")
    return _SCOPES.get(heading, _SCOPES.get(name, "")) if owner in _OWNERS else ""
