"""The commands `token create`, `token list` and `token revoke`."""

from __future__ import annotations

from collections.abc import Callable
from pathlib import Path

import click
from click.decorators import FC

from raylite.cli.commands.common import data_dir_option, json_option, refuse_empty
from raylite.cli.commands.help import Group, argument
from raylite.cli.commands.target import DatabaseCommand, open_target, refuse_pattern
from raylite.cli.printing import output
from raylite.protocol.tokens import Scope, TokenInfo


def _pattern_option(text: str) -> Callable[[FC], FC]:
    return click.option("--pattern", default="", metavar="PATTERN", callback=refuse_empty, help=text)


@click.group(
    cls=Group,
    examples=["raylite token create app --scope write", "raylite token list", "raylite token revoke app"],
)
def token() -> None:
    """Manage access tokens for the HTTP API.

    An HTTP client sends its token in the header `Authorization: Bearer TOKEN`.
    """


@token.command(
    cls=DatabaseCommand,
    target="database",
    help_glossaries={
        "Scopes": {
            "read": "Inspect a database, run queries that do not write, and export a table, or SQL by D1's API.",
            "write": "Everything in `read`, and run queries that write.",
            "admin": "Everything in `write`, and migrate, import into, restore, delete and undelete a database, export "
            "its file, and manage its tokens. For all databases, also create, fork, move and limit them.",
        }
    },
    examples=[
        "raylite token create app --scope write --database shop --days 90",
        "raylite token create analyst --scope read --pattern 'tenant-*'",
    ],
)
@argument("name", "A unique name for the token, such as the name of its user.")
@click.option(
    "--scope",
    type=click.Choice(list(map(str, Scope))),
    required=True,
    help="The level of access that the token grants: read, write or admin.",
)
@click.option(
    "--database",
    default="",
    metavar="NAME",
    callback=refuse_empty,
    help="Restrict the token to this database.  [default: the database in the URL, or else all databases]",
)
@_pattern_option("Restrict the token to the names that match a pattern with *, ? or [...], instead.")
@click.option(
    "--days",
    type=click.FloatRange(0),
    default=0.0,
    show_default=True,
    metavar="DAYS",
    help="The number of days until the token expires. 0 means that the token never expires.",
)
@click.option(
    "--replace",
    is_flag=True,
    help="Revoke an existing token of this name and database in the same transaction.",
)
@data_dir_option
@json_option
def create(
    name: str,
    scope: str,
    database: str,
    pattern: str,
    days: float,
    replace: bool,
    data_dir: Path | None,
    as_json: bool,
) -> None:
    """Create an access token for the HTTP API and print it.

    Save the printed token. raylite stores only a hash of the token and cannot show it again.
    """
    from raylite.client.tokens import create_token

    with open_target(_target(database, pattern), data_dir):
        created = create_token(
            name, scope, database or None, pattern=pattern or None, days=days, replace=replace
        )
        output.print_key_value_pairs(_details(created) | {"token": created.token}, as_json=as_json)


@token.command(
    name="list", cls=DatabaseCommand, target="database", covers_all=True, examples=["raylite token list"]
)
@click.option(
    "--database",
    default="",
    metavar="NAME",
    callback=refuse_empty,
    help="List only the tokens of this database.  [default: the database in --url, or else all tokens]",
)
@_pattern_option("List only the tokens for this pattern, and those that they have created, instead.")
@data_dir_option
@json_option
def list_tokens_command(database: str, pattern: str, data_dir: Path | None, as_json: bool) -> None:
    """List the HTTP API's access tokens, without their secrets."""
    from raylite.client.tokens import list_tokens

    with open_target(_target(database, pattern), data_dir):
        found = list_tokens(database or None, pattern=pattern or None)
        output.print_table([*map(_details, found)], as_json=as_json, empty="There are no tokens.")


@token.command(cls=DatabaseCommand, target="database", covers_all=True, examples=["raylite token revoke app"])
@argument("name", "The name of the token, as shown by `raylite token list`.")
@click.option(
    "--database",
    default="",
    metavar="NAME",
    callback=refuse_empty,
    help="Look only among the tokens of this database.  [default: the database in --url, or else all tokens]",
)
@_pattern_option("Look only among the tokens of this pattern, instead.")
@data_dir_option
@json_option
def revoke(name: str, database: str, pattern: str, data_dir: Path | None, as_json: bool) -> None:
    """Revoke an access token for the HTTP API.

    HTTP gateways start to reject a revoked token within 2 seconds. A gateway that cannot reach the registry (the
    actor that stores the tokens) keeps accepting the token until the gateway reconnects.
    """
    from raylite.client.tokens import revoke_token

    with open_target(_target(database, pattern), data_dir):
        revoke_token(name, database or None, pattern=pattern or None)
        output.print_key_value_pairs({"revoked": name}, as_json=as_json)


def _target(database: str, pattern: str) -> str:
    if database and pattern:
        raise click.UsageError("--database and --pattern cannot be used together.")
    refuse_pattern(database, "If you mean a pattern, give it with --pattern.")
    return database or pattern


def _details(one: TokenInfo) -> dict[str, object]:
    return {
        "name": one.name,
        "scope": str(one.scope),
        "database": one.database or "all",
        "created": one.created,
        "expires": one.expires or "never",
    }
