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
from raylite.cli.commands.effects import has_local_system
from raylite.cli.commands.help import Command, argument
from raylite.cli.printing.progress import reserve_stdout_for_results
from raylite.protocol.errors.name_rules import violated_name_rule
from raylite.router.remote.address import TOKEN_VARIABLE, URL_VARIABLE, DatabaseUrl, is_url

target_argument = argument("name", "The name of the database. Omit it if --url has the name.", required=False)
database_or_pattern_argument = argument(
    "name",
    "The name of a database, or a pattern with *, ? or [...] that selects several. Quote a pattern in the shell. "
    "Omit it if --url has the name.",
    required=False,
)
_URL_HELP: Final = (
    "Connect through a gateway, as in http://HOST:8787/db/NAME, or http://HOST:8787 together with NAME. "
    f"The token comes from ${TOKEN_VARIABLE}."
)
url_option = click.option(
    "--url", metavar="URL", help=f"{_URL_HELP}  [default: ${URL_VARIABLE}, unless --data is given]"
)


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


def resolve_target(name: str | None, url: str | None, data_dir: Path | None, *, default: str = "") -> str:
    """Return the name or pattern that the arguments select, as a URL if the command uses a gateway."""
    if url is None and is_url(name):
        name, url = None, name
    chosen = _chosen_url(url, data_dir)
    if chosen is None and name is not None:
        return name
    in_url = chosen.name if chosen else ""
    if name and in_url and name != in_url:
        raise click.UsageError(f"NAME is {name!r}, but the URL {chosen} names another database.")
    if not (name := name or in_url or default):
        raise click.UsageError("Missing argument 'NAME'.")
    return str(DatabaseUrl(chosen.gateway, name)) if chosen else name


@contextmanager
def open_target(target: str, data_dir: Path | None) -> Generator[None]:
    """Join the running system for a `with` block, unless the target is a URL."""
    from raylite.cli.connecting import suggest_database_name_if_not_found

    if is_url(target):
        record_url(target, has_local_system)
        with reserve_stdout_for_results(), suggest_database_name_if_not_found(target):
            yield
    else:
        with open_cli_session(data_dir):
            yield


class DatabaseCommand(Command):
    """A command that gained `--url` after its release. Its first argument reaches the function as a name or a URL.

    Scripts may set RAYLITE_URL for their application and still mean the local system. The variable therefore applies
    only where the command would otherwise fail: if NAME is omitted, or if this machine has no system.

    Args:
        target: An option that takes the place of the first argument.
    """

    def __init__(self, *args: Any, target: str = "", **kwargs: Any) -> None:
        super().__init__(*args, **kwargs)
        self.target = target or str(self.params[0].name)
        is_omissible = not (target or self.params[0].required or self.params[0].default == "")
        when = f"{'NAME is omitted or ' if is_omissible else ''}this machine has no system"
        default = f"${URL_VARIABLE} if {when}, unless --data is given"
        option = click.Option(["--url"], metavar="URL", help=f"{_URL_HELP}  [default: {default}]")
        self.params.insert([one.name for one in self.params].index("data_dir"), option)

    def invoke(self, ctx: click.Context) -> object:
        """Replace the first argument with the target, and run the command."""
        argument = self.target
        name = ctx.params[argument]
        url = ctx.params.pop("url")
        data_dir = ctx.params["data_dir"]
        may_select_all = argument != "name"
        # `status` without NAME concerns the whole system.
        names_databases = (name or may_select_all) and not is_url(name)
        if url is not None or name is None or (names_databases and _follows_variable(data_dir)):
            if may_select_all and not name:
                ctx.params[argument] = str(_chosen_url(url, data_dir))
            else:
                ctx.params[argument] = resolve_target(name or None, url, data_dir)
        return super().invoke(ctx)


def _follows_variable(data_dir: Path | None) -> bool:
    return bool(os.environ.get(URL_VARIABLE)) and data_dir is None and not has_local_system()
