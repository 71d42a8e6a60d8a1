"""The layout of `--help`: commands grouped by task, described arguments, definition lists and examples.

The command-line reference in the manual is generated from this output.
"""

from __future__ import annotations

import sys
from collections.abc import Callable, Mapping, Sequence
from typing import Any, TypeVar

import click

from raylite.cli.advice import record_command
from raylite.cli.commands.effects import Effect, effect_of, refuse_change_meant_for_another_system
from raylite.protocol.errors import Error
from raylite.protocol.errors.base import omit_write_outcome

_CommandFunctionT = TypeVar("_CommandFunctionT", bound=Callable[..., Any])
HelpGlossariesByHeading = Mapping[str, Mapping[str, str]]


class Argument(click.Argument):
    """A positional argument with a description for `--help`."""

    def __init__(self, *args: Any, description: str, **kwargs: Any) -> None:
        super().__init__(*args, **kwargs)
        self.description = description


def argument(
    name: str, description: str, **attributes: Any
) -> Callable[[_CommandFunctionT], _CommandFunctionT]:
    """Return a decorator like `click.argument` whose argument is described in `--help`."""
    return click.argument(name, cls=Argument, description=description, **attributes)


class Command(click.Command):
    """A command whose help describes its arguments and ends with examples.

    Args:
        examples: Shell lines, which are printed without wrapping. A line starting with `#` is a comment.
        help_glossaries: Terms and their meanings, such as the output columns, by heading. It can also be a
            function that returns them, which is called only when the help is printed.
    """

    def __init__(
        self,
        *args: Any,
        examples: Sequence[str],
        help_glossaries: HelpGlossariesByHeading | Callable[[], HelpGlossariesByHeading] | None = None,
        **kwargs: Any,
    ) -> None:
        super().__init__(*args, **kwargs)
        self.examples = examples
        self.help_glossaries = help_glossaries or {}

    def invoke(self, ctx: click.Context) -> object:
        """Run the command, unless it would change another system than the user means."""
        if isinstance(self, click.Group):
            return super().invoke(ctx)
        record_command(ctx)
        try:
            refuse_change_meant_for_another_system(ctx)
            return super().invoke(ctx)
        except Error as error:
            if effect_of(ctx) is Effect.READS:
                omit_write_outcome(error)
            raise

    def format_help_text(self, ctx: click.Context, formatter: click.HelpFormatter) -> None:
        """Write the start of `--help`: the command's description, then the help for each positional argument."""
        super().format_help_text(ctx, formatter)
        arguments = [parameter for parameter in self.params if isinstance(parameter, Argument)]
        _write_definition_list(
            formatter, "Arguments", {one.human_readable_name: one.description for one in arguments}
        )

    def format_epilog(self, ctx: click.Context, formatter: click.HelpFormatter) -> None:
        """Write the end of `--help`: the lists of terms and their meanings, then the usage examples."""
        help_glossaries = self.help_glossaries() if callable(self.help_glossaries) else self.help_glossaries
        for heading, terms in help_glossaries.items():
            _write_definition_list(formatter, heading, terms)
        with formatter.section("Examples"):
            for line in self.examples:
                formatter.write(f"{' ' * formatter.current_indent}{line}\n")
        super().format_epilog(ctx, formatter)


class Group(Command, click.Group):
    """A group that lists its commands by task, with summaries that are never shortened.

    Args:
        sections: The names of the commands under each heading. Without sections, the commands are listed in the
            order of their definition.
    """

    command_class = Command

    def __init__(
        self, *args: Any, sections: Mapping[str, Sequence[str]] | None = None, **kwargs: Any
    ) -> None:
        super().__init__(*args, **kwargs)
        self._command_names_by_heading = sections

    @property
    def command_names_by_heading(self) -> Mapping[str, Sequence[str]]:
        """The names of the commands under each heading."""
        return self._command_names_by_heading or {"Commands": list(self.commands)}

    def resolve_command(
        self, ctx: click.Context, args: list[str]
    ) -> tuple[str | None, click.Command | None, list[str]]:
        """Find the subcommand. `help [COMMAND]` means `[COMMAND] --help`."""
        if args[0] == "help" and not ctx.resilient_parsing:
            if len(args) == 1:
                click.echo(ctx.get_help())
                ctx.exit()
            args = [*args[1:], "--help"]
        return super().resolve_command(ctx, args)

    def list_commands(self, ctx: click.Context) -> list[str]:
        """Return the names of the commands in the order of the help."""
        return [name for names in self.command_names_by_heading.values() for name in names]

    def format_commands(self, ctx: click.Context, formatter: click.HelpFormatter) -> None:
        """Write the subcommands under their `--help` headings, with all summaries aligned in one column."""
        width = max(map(len, self.commands))
        for heading, names in self.command_names_by_heading.items():
            rows = {name.ljust(width): self.commands[name].get_short_help_str(sys.maxsize) for name in names}
            _write_definition_list(formatter, heading, rows)


def _write_definition_list(formatter: click.HelpFormatter, heading: str, terms: Mapping[str, str]) -> None:
    if terms:
        with formatter.section(heading):
            formatter.write_dl(list(terms.items()))
