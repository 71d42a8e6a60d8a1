"""A message that a client by URL can receive names no command without saying how that client runs it.

The rule is in the text itself, so it also serves programs in other languages, and clients of earlier releases.
"""

import ast
import re

import pytest
from tests.support.source import ROOT, source_files

from raylite.cli.main import main

NEVER_SENT_BY_URL = (
    # The start and the administration of a whole system.
    "actors/backup/",
    *("actors/cluster/", "actors/startup/", "actors/registry/draining/", "actors/registry/overview.py"),
    *("actors/cold/encryption.py", "actors/cold/keys.py", "actors/cold/marker.py", "actors/cold/probe.py"),
    *(
        "actors/registry/followers/rebuilding.py",
        "actors/registry/repair/",
        "actors/registry/placement/moves.py",
    ),
    *("client/lifecycle.py", "client/monitoring/wording.py", "client/system/", "gateway/gateway.py"),
    *(
        "policies/placement/draining.py",
        "policies/placement/node_report.py",
        "protocol/config.py",
        "protocol/metrics.py",
    ),
    # Help texts, and messages about the user's own files and arguments.
    *("cli/", "ui/", "files/", "integrations/migrations/"),
)
COMMAND = re.compile(r"`raylite ([a-z-]+) ?([a-z-]*)[^`]*`")


def messages(source):
    """Yield the strings of a module that are not docstrings."""
    skipped = set()
    for node in ast.walk(ast.parse(source)):
        if isinstance(node, ast.Expr | ast.JoinedStr):
            skipped.update(ast.iter_child_nodes(node))
        if isinstance(node, ast.Constant | ast.JoinedStr) and node not in skipped:
            yield ast.unparse(node)


def missing_words(message):
    for match in COMMAND.finditer(message):
        command = main.commands[match[1]]
        command = command.commands[match[2]] if hasattr(command, "commands") else command
        # `status` takes a URL only for one database.
        takes_url = any(one.name == "url" for one in command.params) and match[0] != "`raylite status`"
        if (needed := "--url" if takes_url else "on a cluster node") not in message:
            return needed
    return ""


@pytest.mark.slow
def test_advice_works_by_url():
    wrong = [
        f"{name} lacks {words!r}: {message}"
        for path in source_files()
        if not (name := str(path.relative_to(ROOT))).startswith(NEVER_SENT_BY_URL)
        if "`raylite " in (source := path.read_text())
        for message in messages(source)
        if (words := missing_words(message))
    ]
    assert not wrong, "\n".join(wrong)


@pytest.mark.parametrize(
    ("source", "words"),
    [
        ("advice = f'Run `raylite create {name}`.'", "--url"),
        ("raise Error('Run `raylite top` with --url.')", "on a cluster node"),
        ("advice = 'Run `raylite status`.'", "on a cluster node"),
    ],
)
def test_search_finds(source, words):
    assert list(map(missing_words, messages(source))) == [words]
