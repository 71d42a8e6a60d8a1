"""The shell's own commands, which follow those of the `sqlite3` shell."""

from __future__ import annotations

import enum
import inspect
import io
import os
import shlex
import tempfile
import textwrap
from collections.abc import Callable, Iterable, Sequence
from contextlib import AbstractContextManager, nullcontext
from dataclasses import dataclass
from difflib import get_close_matches
from itertools import zip_longest
from pathlib import Path
from typing import Final, Protocol, TypeVar

from rich.cells import cell_len

from raylite.cli.printing.escaping import escape_control_characters
from raylite.cli.printing.progress import transfer_progress_bar
from raylite.cli.printing.rendering import OUTPUT_MODES
from raylite.cli.shell import printer
from raylite.cli.shell.connection import InterruptOutcome, ShellConnection, TransactionState
from raylite.cli.shell.pager import default_pager_command
from raylite.cli.shell.script import read_lines
from raylite.client import catalogue, connecting
from raylite.client.sync import Database
from raylite.files.dumps.input_files import read_sql_as_utf8
from raylite.protocol import limits
from raylite.protocol.errors import Error, NotAllowed, ParameterError
from raylite.protocol.errors.base import omit_write_outcome
from raylite.protocol.features.vectors import EXCLUDE_VECTOR_OBJECTS_SQL
from raylite.protocol.sql.tokens import find_statement_end_offset
from raylite.protocol.wording import count_with_noun
from raylite.router.remote.address import beside, is_url

CommandFunctionT = TypeVar("CommandFunctionT", bound=Callable[..., None])

_OUTPUT_WRAP_WIDTH: Final = 80
_WORDS_MEANING_ON: Final = ("on", "yes", "true", "1")
_WORDS_MEANING_OFF: Final = ("off", "no", "false", "0")
_ON_OFF_COMPLETIONS: Final = ("on", "off")
_OUTPUT_MODE_ALIASES: Final = {
    "box": "table",
    "qbox": "table",
    "column": "table",
    "columns": "table",
    "tabs": "tsv",
}
_USER_SCHEMA_OBJECTS_FILTER_SQL: Final = (
    f"name NOT LIKE 'sqlite~_%' ESCAPE '~' AND {EXCLUDE_VECTOR_OBJECTS_SQL}"
)


class ShellState(Protocol):
    """The shell's state, which dot commands read and change. `ShellInterpreter` describes the attributes."""

    connection: ShellConnection
    output: printer.ShellResultPrinter
    exit_status: int
    has_quit: bool
    stops_on_error: bool
    shows_row_counts: bool
    shows_run_time: bool

    def paging(self) -> AbstractContextManager[None]:
        """Return a context in which long output goes to the pager."""

    def run_script(self, lines: Iterable[str], source: str) -> None:
        """Run the statements and commands of a file."""


class ArgumentCompletionKind(enum.Enum):
    """The kind of a dot command's argument, which decides what Tab offers as completions."""

    FILE = enum.auto()
    TABLE = enum.auto()


@dataclass(frozen=True)
class DotCommand:
    """A dot command of the shell, such as `.tables`.

    Attributes:
        function: Runs the command, given the shell and the arguments. Its docstring is the help text.
        argument_completions: For each argument, its kind or its possible values, for Tab completion.
    """

    name: str
    usage: str
    function: Callable[..., None]
    argument_completions: Sequence[ArgumentCompletionKind | Sequence[str]]

    @property
    def description(self) -> str:
        """The text for `.help NAME`."""
        return inspect.getdoc(self.function) or ""

    @property
    def summary(self) -> str:
        """The first line of the dot command's help text."""
        return self.description.partition("\n")[0]


DOT_COMMANDS_BY_NAME: Final[dict[str, DotCommand]] = {}
_COMMAND_ALIASES: Final = {
    ".exit": ".quit",
    ".indices": ".indexes",
    ".save": ".backup",
    ".h": ".help",
    ".p": ".print",
}
_PAGED_COMMANDS: Final = frozenset({".databases", ".dump", ".help", ".indexes", ".schema", ".tables"})
_COMMANDS_BY_PSQL_NAME: Final = {
    r"\c": ".open",
    r"\copy": ".import",
    r"\d": ".schema",
    r"\di": ".indexes",
    r"\dt": ".tables",
    r"\dv": ".tables",
    r"\i": ".read",
    r"\l": ".databases",
    r"\o": ".output",
    r"\q": ".quit",
    r"\timing": ".timer on",
    r"\x": ".mode line",
}


def find_command(name: str) -> DotCommand:
    """Return the command with this name or unique prefix. Raise `ParameterError` if there is none."""
    if found := DOT_COMMANDS_BY_NAME.get(_COMMAND_ALIASES.get(name, name)):
        return found
    matches = sorted(
        {
            _COMMAND_ALIASES.get(one, one)
            for one in (*DOT_COMMANDS_BY_NAME, *_COMMAND_ALIASES)
            if one.startswith(name)
        }
    )
    if len(matches) == 1:
        return DOT_COMMANDS_BY_NAME[matches[0]]
    similar = matches if name != "." and matches else get_close_matches(name, DOT_COMMANDS_BY_NAME, 1, 0.7)
    advice = f"Did you mean {' or '.join(similar)}?" if similar else "Enter .help for a list of commands."
    raise ParameterError(f"unknown command {name}", advice)


def run(shell: ShellState, line: str) -> None:
    """Run a dot command, such as `.tables`. Arguments are quoted as in a POSIX shell, and a final `;` is ignored."""
    command = None
    try:
        command, arguments = _parse_command(shell, line)
        with shell.paging() if command.name in _PAGED_COMMANDS else nullcontext():
            command.function(shell, *arguments)
    except Error as error:
        if command is None or command.function is not _import_file:
            omit_write_outcome(error)
        raise


def _parse_command(shell: ShellState, line: str) -> tuple[DotCommand, list[str]]:
    if line.startswith("\\"):
        name = line.split(maxsplit=1)[0].rstrip(";+")
        instead = _COMMANDS_BY_PSQL_NAME.get(name, ".help")
        raise ParameterError(f"unknown command {name}", f"Commands start with a dot here. Enter {instead}")
    try:
        name, *arguments = shlex.split(line.removesuffix(";"))
    except ValueError:
        raise ParameterError("the command has an unclosed quote or ends in a backslash") from None
    command = find_command(name)
    try:
        if "\0" in line:
            raise TypeError
        inspect.signature(command.function).bind(shell, *arguments)
    except TypeError:
        raise _make_usage_error(command.name) from None
    return command, arguments


def _register_command(
    usage: str, *operands: ArgumentCompletionKind | Sequence[str]
) -> Callable[[CommandFunctionT], CommandFunctionT]:
    def register(function: CommandFunctionT) -> CommandFunctionT:
        name = usage.split(maxsplit=1)[0]
        DOT_COMMANDS_BY_NAME[name] = DotCommand(name, usage, function, operands)
        return function

    return register


def _make_usage_error(name: str) -> ParameterError:
    return ParameterError(f"invalid arguments for {name}", f"Usage: {DOT_COMMANDS_BY_NAME[name].usage}")


# The schema


@_register_command(".tables [PATTERN]", ArgumentCompletionKind.TABLE)
def _list_tables(shell: ShellState, pattern: str = "%") -> None:
    """List the tables and views.

    PATTERN is a LIKE pattern, such as order%.
    """
    sql = (
        "SELECT name FROM sqlite_schema WHERE type IN ('table', 'view') AND "
        f"{_USER_SCHEMA_OBJECTS_FILTER_SQL} AND name LIKE ?"
    )
    _print_names_in_columns(
        shell, [str(name) for (name,) in shell.connection.fetch_rows(f"{sql} ORDER BY name", pattern)]
    )


@_register_command(".schema [PATTERN]", ArgumentCompletionKind.TABLE)
def _show_schema(shell: ShellState, pattern: str = "%") -> None:
    """Show the CREATE statements.

    PATTERN is a LIKE pattern. A table is shown with its indexes and triggers.
    """
    sql = (
        f"SELECT sql FROM sqlite_schema WHERE {_USER_SCHEMA_OBJECTS_FILTER_SQL} AND "
        "(tbl_name LIKE ?1 OR name LIKE ?1) ORDER BY rowid"
    )
    for text in [str(row[0]) for row in shell.connection.fetch_rows(sql, pattern)]:
        # The stored text of a view can end in a comment, which would hide the semicolon.
        ended = (f"{text}{end}" for end in (";", "\n;", "*/;"))
        shell.output.print_text(f"{next((one for one in ended if find_statement_end_offset(one)), text)}\n")


@_register_command(".indexes [PATTERN]", ArgumentCompletionKind.TABLE)
def _list_indexes(shell: ShellState, pattern: str = "%") -> None:
    """List the indexes.

    PATTERN is a LIKE pattern for the names of their tables.
    """
    sql = (
        "SELECT name FROM sqlite_schema WHERE type = 'index' AND "
        f"{EXCLUDE_VECTOR_OBJECTS_SQL} AND tbl_name LIKE ? ORDER BY name"
    )
    _print_names_in_columns(shell, [str(name) for (name,) in shell.connection.fetch_rows(sql, pattern)])


@_register_command(".databases")
def _list_databases(shell: ShellState) -> None:
    """List the databases."""
    _print_names_in_columns(shell, catalogue.list_databases(beside(shell.connection.database.url, "*")))


@_register_command(".open NAME")
def _open_database(shell: ShellState, name: str) -> None:
    """Switch to another database."""
    _database_or_raise_if_in_transaction(shell, ".open")
    previous = shell.connection
    shell.connection = ShellConnection(
        connecting.connect(name if is_url(name) else beside(previous.database.url, name))
    )
    shell.connection.statement_timeout_seconds = previous.statement_timeout_seconds


def _print_names_in_columns(shell: ShellState, names: Sequence[str]) -> None:
    """Print names in columns for a terminal, and one on each line otherwise."""
    shown = [escape_control_characters(name) for name in names]
    width = max(map(cell_len, shown), default=0) + 2
    columns = max(1, _OUTPUT_WRAP_WIDTH // width) if shell.output.is_terminal else 1
    height = max(1, -(-len(shown) // columns))
    rows = zip_longest(*(shown[top : top + height] for top in range(0, len(shown), height)), fillvalue="")
    lines = ("".join(name + " " * (width - cell_len(name)) for name in row).rstrip() for row in rows)
    shell.output.print_text("".join(f"{line}\n" for line in lines))


# Files


@_register_command(".read FILE", ArgumentCompletionKind.FILE)
def _run_script_file(shell: ShellState, file: str) -> None:
    """Run the SQL and dot commands in a file.

    The statements run as if you had typed them. To apply a dump, use .import, which is atomic and much faster.
    """
    script = read_sql_as_utf8(_parse_file_path(file), limits.SCRIPT_BYTES)
    shell.run_script(read_lines(io.BytesIO(script)), file)


@_register_command(".import FILE [TABLE]", ArgumentCompletionKind.FILE, ArgumentCompletionKind.TABLE)
def _import_file(shell: ShellState, *arguments: str) -> None:
    """Import a dump, or load a data file into TABLE.

    Without TABLE, the file is an SQL dump or a SQLite file. With TABLE, it is CSV, TSV, JSON, JSON Lines or Parquet,
    and the table is created if it does not exist. Either the whole file is applied or none of it.

    With TABLE, the option --csv reads the file as CSV whatever its name is, and --no-header reads its first row as
    data. The command `raylite import` has more options.
    """
    operands = [one for one in arguments if one not in ("--csv", "--no-header")]
    has_options = len(operands) < len(arguments)
    if len(operands) not in ((2,) if has_options else (1, 2)) or any(one.startswith("-") for one in operands):
        raise _make_usage_error(".import")
    database = _database_or_raise_if_in_transaction(shell, ".import")
    path = _parse_file_path(operands[0])
    notes: Sequence[str] = ()
    with (
        shell.connection.record_outcome_on_interrupt(InterruptOutcome.UNKNOWN),
        transfer_progress_bar("Importing") as progress,
    ):
        if len(operands) == 1:
            imported = database.import_file(path, progress=progress)
            done = f"{count_with_noun(imported.changes, 'row')} changed"
        else:
            kind = "csv" if "--csv" in arguments else None
            header = "--no-header" not in arguments
            loaded = database.load(operands[1], path, kind=kind, header=header, progress=progress)
            notes = loaded.notes
            done = f"{count_with_noun(loaded.rows, 'row')} loaded into {loaded.table}"
    for remark in notes:
        printer.print_warning(remark)
    if shell.shows_row_counts:
        printer.print_note(f"({done})")


@_register_command(".dump [TABLE]...", ArgumentCompletionKind.TABLE)
def _dump_sql(shell: ShellState, *tables: str) -> None:
    """Print the database or some tables as SQL."""
    database = _database_or_raise_if_in_transaction(shell, ".dump")
    with tempfile.TemporaryDirectory(prefix="raylite-") as folder:
        path = Path(folder, "dump.sql")
        with transfer_progress_bar(f"Exporting {database.name}") as progress:
            database.export(path, tables=tables, progress=progress)
        with path.open(encoding="utf-8", newline="") as dump:
            while lines := dump.readlines(1 << 16):
                shell.output.print_text("".join(lines))


@_register_command(".backup FILE", ArgumentCompletionKind.FILE)
def _save_sqlite_file(shell: ShellState, file: str) -> None:
    """Save the database as a SQLite file."""
    database = _database_or_raise_if_in_transaction(shell, ".backup")
    with transfer_progress_bar(f"Exporting {database.name}") as progress:
        database.export(_parse_file_path(file), kind="sqlite", progress=progress)


@_register_command(".output [FILE]", ArgumentCompletionKind.FILE)
def _redirect_output(shell: ShellState, file: str = "stdout") -> None:
    """Write results to a file, or stop doing so.

    An existing file is overwritten. Without FILE, results go to standard output again.
    """
    shell.output.redirect_output(None if file == "stdout" else _parse_file_path(file))


@_register_command(".once FILE", ArgumentCompletionKind.FILE)
def _redirect_next_result(shell: ShellState, file: str) -> None:
    """Write the next result to a file.

    An existing file is overwritten.
    """
    shell.output.redirect_output(_parse_file_path(file), once=True)


def _parse_file_path(file: str) -> Path:
    if file.startswith(("|", "-")):  # sqlite3 would run a program or take an option
        raise ParameterError(
            f"pipes and options such as {file} are not supported", f"For a file, write ./{file}."
        )
    return Path(os.path.expanduser(file))


def _database_or_raise_if_in_transaction(shell: ShellState, name: str) -> Database:
    """Return the shell's database, or raise `NotAllowed` if the shell is in a transaction.

    The dot command `name` would otherwise miss the transaction's writes, or wait for the transaction.
    """
    if shell.connection.transaction_state is not TransactionState.NONE:
        raise NotAllowed(f"{name} inside a transaction", "Enter COMMIT; or ROLLBACK; first.")
    return shell.connection.database


# Settings


@_register_command(".mode [MODE]", tuple(OUTPUT_MODES))
def _set_output_mode(shell: ShellState, mode: str = "") -> None:
    """Set or show the format of results."""
    wanted = _OUTPUT_MODE_ALIASES.get(mode, mode)
    if not mode:
        shell.output.print_text(f"{shell.output.output_mode}\n")
    elif wanted in OUTPUT_MODES:
        shell.output.output_mode = wanted
    else:
        raise ParameterError(f"unknown mode {mode}", f"Use one of: {', '.join(OUTPUT_MODES)}.")


@_register_command(".headers on|off", _ON_OFF_COMPLETIONS)
def _set_column_header_display(shell: ShellState, switch: str) -> None:
    """Print the column names above results."""
    shell.output.shows_headers = _parse_on_off(switch, ".headers")


@_register_command(".nullvalue TEXT")
def _set_null_text(shell: ShellState, text: str) -> None:
    """Print TEXT in place of NULL."""
    shell.output.null_text = text


@_register_command(".separator TEXT")
def _set_column_separator(shell: ShellState, text: str) -> None:
    """Set the separator of values in the mode list."""
    shell.output.separator = text.replace("\\t", "\t")


@_register_command(".changes on|off", _ON_OFF_COMPLETIONS)
def _set_row_count_display(shell: ShellState, switch: str) -> None:
    """Show how many rows were returned or changed."""
    shell.shows_row_counts = _parse_on_off(switch, ".changes")


@_register_command(".timer on|off", _ON_OFF_COMPLETIONS)
def _set_run_time_display(shell: ShellState, switch: str) -> None:
    """Show how long each statement took."""
    shell.shows_run_time = _parse_on_off(switch, ".timer")


@_register_command(".pager on|off", _ON_OFF_COMPLETIONS)
def _set_paging(shell: ShellState, switch: str) -> None:
    """Show long output in a pager (default: on).

    The pager is the program in $PAGER, or less. Scripts and open transactions never use it.
    """
    shell.output.pager_command = default_pager_command() if _parse_on_off(switch, ".pager") else ""


@_register_command(".timeout MILLISECONDS")
def _set_statement_timeout(shell: ShellState, milliseconds: str) -> None:
    """Set the time limit for each statement.

    The limit covers both waiting and running. It is at least one second, and at most the setting max_query_seconds.
    """
    if not milliseconds.isdecimal():
        raise _make_usage_error(".timeout")
    shell.connection.statement_timeout_seconds = float(milliseconds) / 1000


@_register_command(".bail on|off", _ON_OFF_COMPLETIONS)
def _set_stop_on_error(shell: ShellState, switch: str) -> None:
    """Stop a script at its first error (default: on)."""
    shell.stops_on_error = _parse_on_off(switch, ".bail")


def _parse_on_off(switch: str, name: str) -> bool:
    if switch.lower() not in (*_WORDS_MEANING_ON, *_WORDS_MEANING_OFF):
        raise _make_usage_error(name)
    return switch.lower() in _WORDS_MEANING_ON


# The shell itself


@_register_command(".print [TEXT]...")
def _print_text(shell: ShellState, *words: str) -> None:
    """Print a line of text."""
    shell.output.print_text(f"{' '.join(words)}\n")


@_register_command(".help [COMMAND]")
def _show_help(shell: ShellState, name: str = "") -> None:
    """List the commands, or describe one."""
    if not name:
        width = max(len(one.usage) for one in DOT_COMMANDS_BY_NAME.values())
        lines = [f"{one.usage:{width}}  {one.summary}" for one in DOT_COMMANDS_BY_NAME.values()]
        lines += ["", "Tab completes, Ctrl-R searches the history, Ctrl-C cancels, and Ctrl-D exits."]
    else:
        command = find_command(f".{name.removeprefix('.')}")
        paragraphs = command.description.split("\n\n")
        lines = [command.usage, *(f"\n{textwrap.fill(one, _OUTPUT_WRAP_WIDTH - 1)}" for one in paragraphs)]
        if command.function is _set_output_mode:
            lines.append("")
            for mode, description in OUTPUT_MODES.items():
                lines.append(
                    textwrap.fill(
                        f"{mode:10}{description}", _OUTPUT_WRAP_WIDTH - 1, subsequent_indent=" " * 10
                    )
                )
    shell.output.print_text("".join(f"{line}\n" for line in lines))


@_register_command(".quit [STATUS]")
def _quit_shell(shell: ShellState, status: str = "") -> None:
    """Exit, and roll back an open transaction.

    STATUS is the exit status, from 0 to 255. The command .exit does the same.
    """
    if status:
        if status not in map(str, range(256)):
            raise _make_usage_error(".quit")
        shell.exit_status = int(status)
    shell.has_quit = True
