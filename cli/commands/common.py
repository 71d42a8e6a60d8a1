"""The options, arguments and exit statuses that several commands share."""

from __future__ import annotations

from collections.abc import Generator
from contextlib import contextmanager
from pathlib import Path
from typing import TYPE_CHECKING, Final

import click
from click.core import ParameterSource

from raylite.cli.commands.help import argument
from raylite.client.moments import MAX_CLOCK_SKEW_SECONDS
from raylite.protocol.config import PLACEMENT_MODE_NAMES

if TYPE_CHECKING:
    from raylite.cli.session import CliSession

TIME_FORMAT_HELP: Final = (
    "Give a time in ISO 8601 format (2026-01-31T12:00:00Z), as seconds or milliseconds since 1970, "
    "or as in '10 minutes ago'. "
    "A time without a zone is read as UTC. "
    f"A time more than {MAX_CLOCK_SKEW_SECONDS:g} s ahead of this machine's clock is refused."
)
UNKNOWN_REGION_HELP: Final = (
    "An unknown region is an error if raylite simulates its regions on one machine. "
    "Otherwise it causes only a warning, because a node in that region may join later."
)


def none_unless_given(context: click.Context, parameter: click.Parameter, value: object) -> object:
    """Replace the value of an option that the user omitted with None. This is a Click callback."""
    return None if context.get_parameter_source(str(parameter.name)) is ParameterSource.DEFAULT else value


def refuse_empty(context: click.Context, parameter: click.Parameter, value: str | tuple[str, ...]) -> object:
    """Refuse an option that was given as "". An unset shell variable must not select all databases."""
    if none_unless_given(context, parameter, value) == "" or (isinstance(value, tuple) and "" in value):
        raise click.BadParameter("the name is empty.")
    return value


database_argument = argument("name", "The name of the database.")
database_pattern_argument = argument(
    "pattern",
    "Show only the databases whose names match. `*` matches any characters, `?` one character, and `[a-c]` one of a "
    "set. Quote the pattern, so that the shell does not expand it.",
    default="",
)
data_dir_option = click.option(
    "--data",
    "data_dir",
    type=click.Path(path_type=Path),
    default=None,
    metavar="DIR",
    help="The data directory.  [default: $RAYLITE_DATA, or ~/.raylite]",
)
json_option = click.option("--json", "as_json", is_flag=True, help="Print the result as JSON.")
yes_option = click.option("--yes", is_flag=True, help="Do not ask for confirmation.")
client_region_option = click.option(
    "--region",
    default=None,
    metavar="REGION",
    help=f"Connect as a client in this region, which determines the nearest replica. {UNKNOWN_REGION_HELP}  "
    "[default: this node's region]",
)
timeout_option = click.option(
    "--timeout",
    type=click.FloatRange(0, min_open=True),
    metavar="SECONDS",
    help="The time limit.  [default: the setting max_query_seconds for a file, otherwise query_seconds]",
)
create_if_missing_option = click.option(
    "--create/--no-create",
    "create_it",
    default=True,
    show_default=True,
    callback=none_unless_given,
    help="Whether to create the database if it does not exist. If you give neither option and another database has "
    "a similar name, the command asks first at a terminal, and warns elsewhere.",
)
simulated_regions_option = click.option(
    "--regions",
    default="",
    metavar="REGIONS",
    help="Simulate these regions on this machine, as a comma-separated list of names.  "
    "[default: enam,weur,apac; if RAY_ADDRESS is set, the nodes' own region labels are used instead]",
)
jurisdictions_option = click.option(
    "--jurisdiction",
    "jurisdictions",
    multiple=True,
    metavar="NAME=REGIONS@LOCATION",
    help="Define a jurisdiction: a set of regions with its own cold storage, such as eu=weur,eeur@s3://eu-bucket. "
    "Repeat the option for every jurisdiction.  [default: the previous setting]",
)
simulate_wan_option = click.option(
    "--wan", is_flag=True, help="Add realistic network delays between the simulated regions."
)
retention_after_recovery_option = click.option(
    "--retention",
    default=0.0,
    metavar="DAYS",
    help="Days of history to keep for time travel and undelete. raylite deletes older history. The option is required "
    "for a backup or cold storage from raylite 0.6.0 or earlier.  [default: the original system's]",
)
placement_after_recovery_option = click.option(
    "--placement",
    "mode",
    type=click.Choice(PLACEMENT_MODE_NAMES),
    help="Where databases run, as in `raylite up`.  [default: the original system's]",
)
settings_after_recovery_option = click.option(
    "--set",
    "assignments",
    multiple=True,
    metavar="NAME=VALUE",
    help="Change a setting, as in `raylite up`. The others keep the original system's values, "
    "which raylite 0.6.0 and earlier did not record.",
)


@contextmanager
def open_cli_session(data_dir: Path | None) -> Generator[CliSession]:
    """Connect to the running system of a data directory, and yield a `CliSession` for the `with` block."""
    from raylite.cli.connecting import suggest_database_name_if_not_found
    from raylite.cli.session import CliSession

    with CliSession.connect_to_running_system(data_dir) as session, suggest_database_name_if_not_found():
        yield session
