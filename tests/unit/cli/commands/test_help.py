"""`--help` is complete, fits 80 columns, and shows examples that work. The manual's reference is generated from it."""

from __future__ import annotations

import re
import shlex
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import click
import pytest
from click.testing import CliRunner
from tests.support.commands import COMMANDS, GROUPS

from raylite.cli.commands.help import Argument, Command
from raylite.cli.main import main

WIDTH = 80
EXAMPLE_FILES = ("schema.sql", "shop.sql", "shop.db", "cert.pem", "key.pem", "orders.csv", "orders.parquet")


def help_lines(path: str) -> list[str]:
    # In a terminal of 80 columns, click wraps at 78.
    arguments = [*path.split()[1:], "--help"]
    result = CliRunner().invoke(main, arguments, prog_name="raylite", terminal_width=WIDTH - 2)
    assert result.exit_code == 0, result.output
    return result.stdout.splitlines()


def invocations(command: Command) -> Iterator[list[str]]:
    """Yield the arguments of each `raylite` call in the examples, without pipes, redirections and variables."""
    for line in "\n".join(command.examples).replace("\\\n", "").splitlines():
        if not line.startswith("#"):
            calls = [shlex.split(part) for part in re.split(r" (?:\||&&|>) ", line)]
            (words,) = [words for words in calls if "raylite" in words]
            yield words[words.index("raylite") + 1 :]


def parse(words: list[str]) -> str:
    """Parse arguments without running the command, and return the command's path."""
    path = "raylite"
    while path in GROUPS:
        path, words = f"{path} {words[0]}", words[1:]
    COMMANDS[path].make_context(path, words).close()
    return path


@pytest.mark.parametrize("path", GROUPS)
def test_every_visible_command_is_in_exactly_one_section(path: str) -> None:
    group = GROUPS[path]
    listed = [name for names in group.command_names_by_heading.values() for name in names]
    assert sorted(listed) == sorted(name for name, command in group.commands.items() if not command.hidden)


def test_main_help_lists_up_first_and_explains_exit_statuses() -> None:
    lines = help_lines("raylite")
    headings = [line for line in lines if re.fullmatch(r"\S.*:", line)]
    assert headings[:2] == ["Options:", "Start and stop:"]
    assert lines[lines.index("Start and stop:") + 1].split()[0] == "up"
    statuses = "\n".join(lines[lines.index("Exit status:") :])
    assert re.findall(r"^  (\d)  \w", statuses, re.MULTILINE) == ["0", "1", "2", "3"]


@pytest.mark.parametrize("path", GROUPS)
def test_each_summary_is_shown_in_full_on_one_line(path: str) -> None:
    lines = help_lines(path)
    for name, command in GROUPS[path].commands.items():
        summary = (command.help or "").splitlines()[0]
        assert summary.endswith(".")
        assert sum(line.split()[:1] == [name] and summary in line for line in lines) == 1, name


@pytest.mark.slow
@pytest.mark.parametrize("path", COMMANDS)
def test_help_fits_the_terminal(path: str) -> None:
    assert [line for line in help_lines(path) if len(line) > WIDTH] == []


@pytest.mark.slow
@pytest.mark.parametrize("path", COMMANDS)
def test_every_option_and_argument_is_described(path: str) -> None:
    shown = "".join("".join(help_lines(path)).split())
    for parameter in COMMANDS[path].params:
        assert isinstance(parameter, Argument | click.Option), parameter.name
        description = parameter.description if isinstance(parameter, Argument) else parameter.help
        assert description, parameter.name
        assert "".join(description.split()) in shown


@pytest.mark.slow
@pytest.mark.parametrize("path", COMMANDS)
def test_every_default_value_is_shown(path: str) -> None:
    for option in COMMANDS[path].params:
        if isinstance(option, click.Option) and isinstance(option.default, str | int | float | Path):
            is_unset = option.default == "" or option.default is False
            assert is_unset or option.show_default or "[default: " in (option.help or ""), option.name


@pytest.mark.slow
@pytest.mark.parametrize("path", COMMANDS)
def test_examples_keep_their_line_breaks(path: str) -> None:
    lines, examples = help_lines(path), COMMANDS[path].examples
    assert lines[lines.index("Examples:") + 1 :] == [f"  {line}" for line in examples]


@pytest.mark.slow
@pytest.mark.parametrize("path", COMMANDS)
def test_examples_parse_and_use_their_own_command(
    path: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(tmp_path)
    for name in EXAMPLE_FILES:
        (tmp_path / name).touch()
    used = [parse(words) for words in invocations(COMMANDS[path])]
    assert used
    assert all(f"{one} ".startswith(f"{path} ") for one in used)


def test_example_with_an_unknown_option_would_fail() -> None:
    with pytest.raises(click.NoSuchOption):
        parse(["token", "list", "--all"])


HELP_OF_ALL_COMMANDS = """
import sys
from raylite.cli.main import main

for words in [[], *([name] for name in main.commands)]:
    main([*words, "--help"], standalone_mode=False)
sys.exit(" ".join({"apsw", "fastapi", "numpy", "prompt_toolkit", "pyarrow", "ray"} & sys.modules.keys()) or 0)
"""


@pytest.mark.slow
def test_help_imports_neither_ray_nor_fastapi() -> None:
    command = [sys.executable, "-c", HELP_OF_ALL_COMMANDS]
    done = subprocess.run(command, capture_output=True, text=True, timeout=60, check=False)
    assert done.returncode == 0, done.stderr
