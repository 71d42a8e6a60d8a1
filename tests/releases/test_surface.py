"""What the last release offered is still there and accepts the same calls, except for the intended breaks."""

import json
from importlib import metadata
from pathlib import Path
from typing import Protocol

import click
import pytest
from click.testing import CliRunner
from fastapi import FastAPI
from tests.releases import surface

from raylite.cli.main import main

# The intended breaks. Each is in CHANGELOG.md with its upgrade step. A new release starts with none.
REMOVED = ("cli raylite simulate", "raylite.dbapi.Connection.run_batch", "raylite.policies.errors")
MADE_PRIVATE = {
    "AsyncChanges": "read start",
    "AsyncDatabase": "asker executor",
    "AsyncPast": "asker executor",
    "AsyncRowStream": "note_use",
    "AsyncSession": "answer asker executor read",
    "AsyncSnapshot": "fill take",
    "AsyncStatement": "ask asker batched executor read text_for",
    "AsyncTransaction": "answer asker executor leave",
    "Database": "inner",
    "RowStream": "note_use",
    "Session": "answer",
    "Statement": "inner",
    "Transaction": "answer",
    "dbapi.Connection": "catch_up check_open has_confirmed_database migrating next_batch run_many run_one run_script"
    " see_untrusted serve",
    "dbapi.Seen": "note",
}


def with_intended_changes(released):
    """Apply the intended breaks to the last release's surface."""
    released["raylite.dbapi.connect"]["defaults"]["consistency"] = "always-primary"
    released["raylite.init"]["defaults"]["hibernate"] = 3600.0
    released["cli raylite up --hibernate"]["value"] = "3600.0"
    for kind, members in MADE_PRIVATE.items():
        for member in members.split():
            del released[f"raylite.{kind}.{member}"]
    return {key: facts for key, facts in released.items() if not key.startswith(REMOVED)}


def incompatibilities(released, current):
    problems = []
    for key, old in released.items():
        if key not in current:
            problems.append(f"{key} was removed")
            continue
        new = current[key]
        for fact, before in ({"requires": []} | old).items():
            if not is_compatible(fact, before, new):
                problems.append(f"{key}: {fact} changed from {before} to {new.get(fact)}")
    return problems


def is_compatible(fact, before, new):
    after = new.get(fact, ())
    match fact:
        case "requires":
            return set(after) <= set(before)
        case "positional":
            pairs = zip(before, after, strict=False)
            return len(after) >= len(before) and all(old == now or old.isdigit() for old, now in pairs)
        case "keywords":
            return set(before) <= {*after, *new.get("positional", ())}
        case "defaults":
            return before.items() <= dict(after).items()
        case "bases" | "choices" | "inputs" | "outputs" | "returns":
            return set(before) <= set(after)
        case _:
            return before == after


@pytest.fixture(scope="module")
def current():
    return surface.snapshot()


@pytest.mark.filterwarnings("ignore::pydantic.PydanticDeprecationWarning")  # from importing Ray Serve
def test_surface_of_release_is_kept(current):
    released = json.loads(Path(__file__).with_name("surface.json").read_text())
    assert {"raylite.Database.name", "cli raylite up --wan", "GET /health", "extra test"} <= released.keys()
    problems = incompatibilities(with_intended_changes(released), current)
    assert not problems, "\n".join(problems)


def test_version_option_prints_the_package_version():
    assert CliRunner().invoke(main, ["--version"]).stdout.split()[-1] == metadata.version("raylite")


@pytest.mark.parametrize(
    ("changed", "breaks"),
    [
        (lambda a, b=1, d=0, *, c=2, e=0: None, False),
        (lambda a=0, b=1, c=2: None, False),
        (lambda a, b=1: None, True),
        (lambda x, b=1, *, c=2: None, True),
        (lambda a, d=0, b=1, *, c=2: None, True),
        (lambda a, *, b=1, c=2: None, True),
        (lambda a, /, b=1, *, c=2: None, True),
        (lambda a, b=1, *, c=2, d: None, True),
        (lambda a, b=9, *, c=2: None, True),
    ],
)
def test_signature_changes_are_classified(changed, breaks):
    old, new = (
        {"f": surface.function_facts(function)} for function in (lambda a, b=1, *, c=2: None, changed)
    )
    assert bool(incompatibilities(old, new)) == breaks


def test_protocol_may_accept_more_but_not_demand_more():
    class Released(Protocol):
        def check(self) -> "bool": ...

    class Wider(Protocol):
        def check(self) -> "bool | None": ...

    class Larger(Released, Protocol):
        def close(self): ...

    released, wider, larger = (dict(surface.class_items("P", cls)) for cls in (Released, Wider, Larger))
    assert not incompatibilities(released, wider)
    assert incompatibilities(wider, released)
    assert incompatibilities(released, larger)


def test_command_may_gain_only_optional_options():
    def command(*options):
        return dict(surface.command_items("run", click.Command("run", params=list(options))))

    assert not incompatibilities(command(), command(click.Option(["--new"])))
    assert incompatibilities(command(), command(click.Option(["--new"], required=True)))
    assert incompatibilities(command(click.Option(["--old"])), command()) == ["run --old was removed"]


def test_route_may_gain_only_optional_parameters():
    def route(endpoint):
        application = FastAPI()
        application.add_api_route("/", endpoint)
        return dict(surface.route_items(application))

    assert not incompatibilities(route(lambda: None), route(lambda page=1: None))
    assert incompatibilities(route(lambda: None), route(lambda page: None))
    assert incompatibilities(route(lambda page=1: None), route(lambda: None))
