"""The command-line reference, from the `--help` output of every command.

Each `--help` is complete in itself. The page states only once what several commands repeat.
"""

from __future__ import annotations

import re
from collections import Counter
from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence

import click

from raylite.cli.commands.common import TIME_FORMAT_HELP
from raylite.cli.main import main
from tools.reference.markdown import code, page, table

WIDTH = 100
COMMON_TERMS = ("NAME", "PATTERN", "--pattern", "--region REGION", "--url URL", "--data DIR", "--json")
"""The most frequent description of each is the common one. A command with another description keeps its own."""
MIN_SHARED_LIST_ROWS = 4
"""A list of this length, such as the output modes, is printed only for the first command that has it."""
MIN_SHARED_ROW_WORDS = 20
"""The same for one option with a description of this length."""
MAX_EXAMPLES = 2
"""The guides and `--help` have the others."""

Row = tuple[str, str]


class _Help(click.HelpFormatter):
    """One command's help, without the definitions that the page has elsewhere.

    Args:
        context: The command.
        common: The rows to leave out.
        first_users: The command that first printed each row and each list of rows. This help adds its own.

    Attributes:
        rows: All rows of the complete help.
    """

    def __init__(
        self, context: click.Context, common: Collection[Row], first_users: dict[tuple[Row, ...], str]
    ) -> None:
        super().__init__(width=WIDTH)
        self.rows: list[Row] = []
        self._command = context.command_path
        self._arguments = "COMMAND"
        self._common = common
        self._first_users = first_users
        command = context.command
        if isinstance(command, click.Group):  # its commands have their own summaries and examples
            command.format_help_text(context, self)
        else:
            command.format_help(context, self)

    def write_usage(self, prog: str, args: str = "", prefix: str | None = None) -> None:
        """Keep the arguments for `synopsis`, which needs the options first."""
        self._arguments = args

    def synopsis(self) -> str:
        """Return the usage line, with the common options that the command takes."""
        taken = [f"[{term.split()[0]}]" for term, text in self._common if (term, text) in self.rows]
        options = [one for one in taken if one.startswith("[--")]
        return " ".join([self._command, self._arguments, *options])

    def write_dl(self, rows: Iterable[Row], col_max: int = 30, col_spacing: int = 2) -> None:
        """Write the rows that are particular to this command."""
        rows = list(rows)
        self.rows += rows
        own = [row for row in rows if row not in self._common and row[0] != "--help"]
        if not own:
            del self.buffer[-2:]  # the section's empty line and heading
        elif len(own) >= MIN_SHARED_LIST_ROWS and (reference := self._earlier_use(*own)):
            self.write_text(reference)
        else:
            super().write_dl([self._shorten(*row) for row in own], col_max, col_spacing)

    def _shorten(self, term: str, description: str) -> Row:
        description = description.replace(TIME_FORMAT_HELP, 'See "Times".')
        is_long = len(description.split()) >= MIN_SHARED_ROW_WORDS
        reference = self._earlier_use((term, description)) if is_long else ""
        return term, reference or description

    def _earlier_use(self, *rows: Row) -> str:
        """Return a reference to the first command that has these rows, or "" if that is this command."""
        first = self._first_users.setdefault(rows, self._command)
        return "" if first == self._command else f"As in `{first}`."


def render() -> str:
    """Return docs/reference/cli.md."""
    root = click.Context(main, info_name="raylite", terminal_width=WIDTH, max_content_width=WIDTH)
    commands = list(_commands(root))
    common = _common_rows(commands)
    definitions = root.make_formatter()
    definitions.write_dl(common)
    blocks = [
        code(_overview(root), "text"),
        _index(main.command_names_by_heading),
        "## Common arguments and options",
        "Every command takes `--help`, which can have more examples. A command's first line names those of the\n"
        "following that it takes. They have this meaning, unless the command describes them.",
        code(definitions.getvalue(), "text"),
        "### Times",
        TIME_FORMAT_HELP,
    ]
    first_users: dict[tuple[Row, ...], str] = {}
    for context in commands:
        text = _Help(context, common, first_users)
        blocks += [
            f"{'#' * len(context.command_path.split())} {context.command_path}",
            code(f"{text.synopsis()}\n\n{_with_first_examples(text.getvalue())}", "text"),
        ]
    return page("Command line", "`raylite --help`", *blocks)


def _with_first_examples(text: str) -> str:
    """Return a command's help with at most `MAX_EXAMPLES` examples, each with its comment and continuation lines."""
    description, heading, examples = text.lstrip("\n").partition("Examples:\n")
    found = re.findall(r"(?: *#.*\n)*(?:.*\\\n)*.+\n", examples)
    return description + heading + "".join(found[:MAX_EXAMPLES])


def _overview(root: click.Context) -> str:
    """Return the main help, without its lists of commands and examples."""
    formatter = root.make_formatter()
    main.format_usage(root, formatter)
    main.format_help_text(root, formatter)
    click.Command.format_options(main, root, formatter)
    glossaries = main.help_glossaries() if callable(main.help_glossaries) else main.help_glossaries
    for heading, terms in glossaries.items():
        with formatter.section(heading):
            formatter.write_dl(list(terms.items()))
    return formatter.getvalue()


def _index(names_by_heading: Mapping[str, Sequence[str]]) -> str:
    rows = [
        (heading, ", ".join(f"[`{name}`](#raylite-{name})" for name in names))
        for heading, names in names_by_heading.items()
    ]
    return table(("Task", "Commands"), rows)


def _commands(parent: click.Context) -> Iterator[click.Context]:
    if not isinstance(parent.command, click.Group):
        return
    for name in parent.command.list_commands(parent):
        context = click.Context(parent.command.commands[name], info_name=name, parent=parent)
        yield context
        yield from _commands(context)


def _common_rows(commands: Iterable[click.Context]) -> list[Row]:
    counts = Counter(row for context in commands for row in _Help(context, (), {}).rows)
    return [next(row for row, _ in counts.most_common() if row[0] == term) for term in COMMON_TERMS]
