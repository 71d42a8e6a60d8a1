"""No command changes the local system while RAYLITE_URL names another one."""

import json
import socket
import subprocess
import sys

import click
import pytest
from fastapi import FastAPI
from starlette.responses import JSONResponse
from tests.support.commands import COMMANDS, GROUPS
from tests.support.http_server import local_gateway, new_token, serving, unassigned_port
from tests.support.local_cli import cli, refusal

import raylite
from raylite import http
from raylite.cli.commands import effects
from raylite.cli.commands.help import Command
from raylite.cli.commands.target import DatabaseCommand
from raylite.cli.main import main

pytestmark = pytest.mark.slow

LEAVE_THE_SYSTEM_ALONE = {
    *("cold copy", "cold extract", "cold new-key", "cold rotate-key", "demo", "migrations create"),
    *("logs", "prometheus", "top"),
}  # fmt: skip
START = {"up", "serve", "restore", "recover"}
DESTROY = {"recover shop", "resolve"}
OTHER_FORMS = ["recover shop", "serve --stop"]
EVERY_COMMAND = [path.removeprefix("raylite ") for path in COMMANDS if path not in GROUPS]


@pytest.fixture(scope="module")
def own_url():
    with local_gateway() as (url, _):
        yield url


@pytest.fixture(scope="module")
def other_url(tmp_path_factory):
    port = unassigned_port()
    command = [sys.executable, "-m", "raylite.cli.main", "serve", "--local", "--insecure", "--json"]
    command += ["--port", str(port), "--database", "tenant", "--data", tmp_path_factory.mktemp("other")]
    with subprocess.Popen(command, stdout=subprocess.PIPE) as process:
        try:
            assert process.stdout.readline()
            yield f"http://127.0.0.1:{port}"
        finally:
            process.terminate()


@pytest.fixture
def dead_url():
    with socket.socket() as unused:
        unused.bind(("127.0.0.1", 0))
        yield f"http://127.0.0.1:{unused.getsockname()[1]}"


@pytest.fixture(scope="module")
def mute_url():
    """A server that tells no system's id, like the gateway of an earlier release."""
    with serving(JSONResponse({}, 404)) as url:
        yield url


def replace_body(line, monkeypatch):
    """Return a command's words with any required values, and a list that gets its arguments when it runs."""
    words, command, ran = line.split(), main, []
    rest = words.copy()
    while isinstance(command, click.Group):
        command = command.commands[rest.pop(0)]
    monkeypatch.setattr(command, "callback", lambda **given: ran.append(given))
    for one in command.params:
        if (one.required or (one.name == "name" and isinstance(command, DatabaseCommand))) and not rest:
            value = one.type.choices[0] if isinstance(one.type, click.Choice) else "x"
            words += [one.opts[0], value] if isinstance(one, click.Option) else [value]
    return (
        words,
        ran,
        "url" in {one.name for one in command.params},
    )


@pytest.mark.parametrize("line", EVERY_COMMAND + OTHER_FORMS)
def test_command_follows_the_url_or_changes_nothing_or_checks_the_system(
    line, own_url, other_url, dead_url, mute_url, monkeypatch, tmp_path
):
    words, ran, follows_url = replace_body(line, monkeypatch)
    is_checked = not follows_url and line not in LEAVE_THE_SYSTEM_ALONE
    statuses = {
        "": 0,
        own_url: 0,
        other_url: 3 * is_checked,
        dead_url: 1 * (line in DESTROY),
        mute_url: 1 * (is_checked and line not in START),
    }
    for url, status in statuses.items():
        monkeypatch.setenv("RAYLITE_URL", url)
        ran.clear()
        cli(*words, status=status)
        assert bool(ran) == (status == 0)
        if follows_url and url and "url" not in ran[0]:
            assert any(str(one).startswith(url) for one in ran[0].values())
    if is_checked:  # the error recommends this
        monkeypatch.setenv("RAYLITE_URL", other_url)
        cli(*words, "--data", tmp_path)


def test_new_command_is_checked_without_a_declaration(own_url, other_url, dead_url, monkeypatch):
    monkeypatch.setitem(main.commands, "new", Command("new", examples=[], callback=pytest.fail))
    monkeypatch.setenv("RAYLITE_URL", other_url)
    assert "names another one" in refusal("new")
    monkeypatch.setenv("RAYLITE_URL", dead_url)
    cli("new", status=1)


def test_every_declared_command_exists():
    assert effects._EFFECTS.keys() <= {*EVERY_COMMAND}


def test_commands_use_the_system_in_the_variable_although_a_local_one_runs(own_url, other_url, monkeypatch):
    for name in "doomed", "only-local":
        raylite.connect(name, create=True)
    monkeypatch.setenv("RAYLITE_URL", other_url)
    cli("create", "doomed")
    assert [one["name"] for one in json.loads(cli("list", "--json").stdout)] == ["doomed", "tenant"]
    cli("delete", "doomed", "--yes")
    assert (raylite.list_databases(other_url), raylite.list_databases("doomed")) == (["tenant"], ["doomed"])
    assert "give its NAME" in cli("status", status=2).stderr


def test_database_in_the_variable_does_not_narrow_a_command_about_all(own_url, monkeypatch):
    raylite.connect("app", create=True)
    monkeypatch.setenv("RAYLITE_TOKEN", new_token("operator", "admin"))
    new_token("global", "read")
    monkeypatch.setenv("RAYLITE_URL", f"{own_url}/db/app")
    assert "give its NAME" in cli("status", status=2).stderr
    assert "global" in [one["name"] for one in json.loads(cli("token", "list", "--json").stdout)]
    assert "global" not in cli("token", "list", "--json", "--database", "app").stdout
    cli("token", "revoke", "global")


@pytest.mark.parametrize("token", ["none", "for one database", "wrong"])
def test_script_for_the_same_system_works_with_any_token(token, own_url, monkeypatch):
    words, ran, _ = replace_body("resolve", monkeypatch)
    raylite.connect("app", create=True)
    if token != "none":
        monkeypatch.setenv("RAYLITE_TOKEN", "wrong" if token == "wrong" else new_token("app", "read", "app"))
    mounted = FastAPI()
    mounted.mount("/sql", http.application())
    with serving(mounted) as outer:
        for url in (own_url, f"{own_url}/db/app", f"{own_url}/db/missing", f"{outer}/sql/db/app"):
            monkeypatch.setenv("RAYLITE_URL", url)
            cli(*words)
    assert len(ran) == 4


def test_url_that_tells_no_system_is_refused(own_url, dead_url, mute_url, monkeypatch):
    words, ran, _ = replace_body("resolve", monkeypatch)
    with (
        serving(JSONResponse({"result": {}})) as another_program,
        socket.create_server(("127.0.0.1", 0)) as silent,
    ):
        hanging = f"http://127.0.0.1:{silent.getsockname()[1]}"
        for url in (dead_url, mute_url, another_program, hanging, "http://me:secret@127.0.0.1/db/kept"):
            monkeypatch.setenv("RAYLITE_URL", url)
            message = " ".join(cli(*words, status=1).stderr.split())
            assert "cannot tell whether RAYLITE_URL names the local system" in message
            assert "unset RAYLITE_URL or add --data" in message
            assert "secret" not in message
    assert not ran
