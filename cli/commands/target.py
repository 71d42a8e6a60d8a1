"""Chooses a command's target: the name of a database in the running system, or a database's URL."""

from __future__ import annotations

import os
from collections.abc import Generator
from contextlib import contextmanager
from pathlib import Path
from typing import Any, Final

import click

from raylite.cli.advice import record_url
from raylite.cli.commands.common import open_cli_session
from raylite.cli.commands.help import Command, argument
from raylite.cli.printing.progress import reserve_stdout_for_results
from raylite.protocol.errors.name_rules import violated_name_rule
from raylite.protocol.patterns import is_glob_pattern
from raylite.router.remote.address import TOKEN_VARIABLE, URL_VARIABLE, DatabaseUrl, database_name, is_url

target_argument = argument("name", "The name of the database. Omit it if --url has the name.", required=False)
pattern_flag = click.option(
    "--pattern",
    "is_pattern",
    is_flag=True,
    help="Read NAME as a pattern with *, ? or [...] that selects several databases. Quote it in the shell.",
)
_URL_HELP: Final = (
    "Connect through a gateway, as in http://HOST:8787/db/NAME, or http://HOST:8787 together with NAME. "
    f"The token comes from ${TOKEN_VARIABLE}.  [default: ${URL_VARIABLE}, unless --data is given]"
)
url_option = click.option("--url", metavar="URL", help=_URL_HELP)


def _chosen_url(url: str | None, data_dir: Path | None) -> DatabaseUrl | None:
    if url is not None and data_dir is not None:
        raise click.UsageError("--url and --data cannot be used together.")
    if url is None and data_dir is None:
        url = os.environ.get(URL_VARIABLE) or None
    return None if url is None else DatabaseUrl.parse(url)


def _starts_with_url(text: str) -> bool:
    return text.lower().startswith(("http://", "https://"))


def is_name_omitted(name: str | None, url: str | None, data_dir: Path | None) -> bool:
    """Return whether the first argument is already SQL, a dot command or a file, because the URL names the database."""
    if not name or not violated_name_rule(name) or _starts_with_url(name):
        return False
    chosen = _chosen_url(url, data_dir)
    return chosen is not None and bool(chosen.name)


def resolve_target(
    name: str | None, url: str | None, data_dir: Path | None, *, default: str = "", is_name: bool = False
) -> str:
    """Return the name or pattern that the arguments select, as a URL if the command uses a gateway.

    With `is_name`, only `default` may be a pattern.
    """
    if url is None and is_url(name):
        name, url = None, name
    chosen = _chosen_url(url, data_dir)
    in_url = chosen.name if chosen else ""
    if is_name:
        refuse_pattern(name or in_url)
    if chosen is None and name is not None:
        return name
    if name and in_url and name != in_url:
        raise click.UsageError(f"NAME is {name!r}, but the URL {chosen} names another database.")
    if not (name := name or in_url or default):
        raise click.UsageError("Missing argument 'NAME'.")
    return str(DatabaseUrl(chosen.gateway, name)) if chosen else name


def refuse_pattern(target: str, advice: str = "If you mean a pattern, add --pattern.") -> None:
    """Raise if a name has a wildcard. A script may have built the name from a customer's input."""
    if is_glob_pattern(name := database_name(target)):
        raise click.UsageError(f"{name!r} is not a database's name. {advice}")


@contextmanager
def open_target(target: str, data_dir: Path | None) -> Generator[None]:
    """Join the running system for a `with` block, unless the target is a URL."""
    from raylite.cli.connecting import suggest_database_name_if_not_found

    if is_url(target):
        record_url(target)
        with reserve_stdout_for_results(), suggest_database_name_if_not_found(target):
            yield
    else:
        with open_cli_session(data_dir):
            yield


class DatabaseCommand(Command):
    """A command with `--url`, whose first argument reaches the function as a name or a URL.

    Args:
        target: An option that takes the place of the first argument.
        covers_all: Whether the command is about the whole system unless it is given a name.
    """

    def __init__(self, *args: Any, target: str = "", covers_all: bool = False, **kwargs: Any) -> None:
        super().__init__(*args, **kwargs)
        self._covers_all = covers_all
        self.target = target or str(self.params[0].name)
        option = click.Option(["--url"], metavar="URL", help=_URL_HELP)
        self.params.insert([one.name for one in self.params].index("data_dir"), option)

    def invoke(self, ctx: click.Context) -> object:
        """Replace the first argument with the target, and run the command."""
        url = ctx.params.pop("url")
        data_dir = ctx.params["data_dir"]
        # A token's --pattern takes the place of its --database.
        argument = "pattern" if ctx.params.get("pattern") else self.target
        name = ctx.params[argument]
        chosen = None if url is None and is_url(name) else _chosen_url(url, data_dir)
        # The database of an application's RAYLITE_URL must not narrow a list.
        if chosen and url is None and (self._covers_all or argument == "pattern"):
            chosen = DatabaseUrl(chosen.gateway, "")
            url = chosen.gateway
        if name or name is None or (chosen and chosen.name):
            ctx.params[argument] = resolve_target(name or None, url, data_dir)
        elif chosen:
            ctx.params[argument] = chosen.gateway
        return super().invoke(ctx)
