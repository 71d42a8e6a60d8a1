"""No command changes the local system while RAYLITE_URL names another one."""

import socket
import subprocess
import sys

import click
import pytest
from fastapi import FastAPI
from starlette.responses import JSONResponse
from tests.services.http_server import local_gateway, new_token, serving, unassigned_port
from tests.services.local_cli import cli, refusal
from tests.unit.cli.commands.test_help import COMMANDS, GROUPS

import raylite
from raylite import http
from raylite.cli.commands import effects
from raylite.cli.commands.help import Command
from raylite.cli.commands.target import DatabaseCommand
from raylite.cli.main import main

pytestmark = pytest.mark.slow

LEAVE_THE_SYSTEM_ALONE = {
    *("cold copy", "cold extract", "cold new-key", "cold rotate-key", "demo", "migrations create", "simulate"),
    *("info", "insights", "list", "logs", "queries", "status", "time-travel info", "token list", "top", "verify"),
    *("prometheus", "time-travel diff", "time-travel log"),
    *("durability", "placement", "tail"),  # without a new value
}  # fmt: skip
NEED_NO_GATEWAY = {"recover", "restore", "serve", "up"}
DESTROY = {
    "delete",
    "recover shop",
    "rename",
    "resolve",
    "time-travel restore",
    "time-travel undo",
    "token revoke",
}
OTHER_FORMS = [
    "durability shop region",
    "placement shop shared",
    "recover shop",
    "serve --stop",
    "tail shop --table t --enable",
]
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
    """Return a command's words with any required values, and a list that gets an item when the command runs."""
    words, command, ran = line.split(), main, []
    rest = words.copy()
    while isinstance(command, click.Group):
        command = command.commands[rest.pop(0)]
    monkeypatch.setattr(command, "callback", lambda **_: ran.append(line))
    for one in command.params:
        if (one.required or (one.name == "name" and isinstance(command, DatabaseCommand))) and not rest:
            value = one.type.choices[0] if isinstance(one.type, click.Choice) else "x"
            words += [one.opts[0], value] if isinstance(one, click.Option) else [value]
    return (
        words,
        ran,
        "url" in {one.name for one in command.params} and not isinstance(command, DatabaseCommand),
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
        mute_url: 1 * (is_checked and line not in NEED_NO_GATEWAY),
    }
    for url, status in statuses.items():
        monkeypatch.setenv("RAYLITE_URL", url)
        ran.clear()
        cli(*words, status=status)
        assert bool(ran) == (status == 0)
    if is_checked:  # the error recommends this
        monkeypatch.setenv("RAYLITE_URL", other_url)
        cli(*words, "--data", tmp_path)


def test_new_command_is_checked_without_a_declaration(own_url, other_url, dead_url, monkeypatch):
    monkeypatch.setitem(main.commands, "new", Command("new", examples=[], callback=pytest.fail))
    monkeypatch.setenv("RAYLITE_URL", other_url)
    assert "names another one" in refusal("new")
    monkeypatch.setenv("RAYLITE_URL", dead_url)
    cli("new", status=1)


def test_script_can_prepare_its_system_before_it_starts_the_gateway(own_url, dead_url, monkeypatch):
    monkeypatch.setenv("RAYLITE_URL", f"{dead_url.replace('127.0.0.1', 'localhost')}/db/early")
    cli("create", "early")
    cli("token", "create", "early", "--scope", "write", "--database", "early")
    assert "early" in raylite.list_databases()


def test_closed_port_of_another_machine_excuses_nothing(own_url, monkeypatch):
    def unreachable(gateway):
        raise raylite.Unreachable(gateway, "the connection was refused")

    monkeypatch.setattr(effects, "_system_id_at", unreachable)
    monkeypatch.setattr(socket, "create_connection", pytest.fail)
    monkeypatch.setenv("RAYLITE_URL", "http://192.0.2.1:8787/db/shop")
    assert "cannot tell" in cli("create", "shop", status=1).stderr


def test_every_declared_command_exists():
    assert effects._EFFECTS.keys() <= {*EVERY_COMMAND}


def test_delete_spares_the_databases_of_both_systems(own_url, other_url, monkeypatch):
    raylite.connect("tenant", create=True)
    monkeypatch.setenv("RAYLITE_URL", f"{other_url}/db/tenant")
    message = refusal("delete", "tenant")  # before it asks for confirmation
    assert f"RAYLITE_URL names another one ({other_url})" in message
    assert "Nothing was applied" in message
    assert "unset RAYLITE_URL or add --data" in message
    assert "tenant" in raylite.list_databases()
    assert raylite.list_databases(f"{other_url}/db/*") == ["tenant"]


@pytest.mark.parametrize("token", ["none", "for one database", "wrong"])
def test_script_for_the_same_system_works_with_any_token(token, own_url, monkeypatch):
    raylite.connect("app", create=True)
    if token != "none":
        monkeypatch.setenv("RAYLITE_TOKEN", "wrong" if token == "wrong" else new_token("app", "read", "app"))
    mounted = FastAPI()
    mounted.mount("/sql", http.application())
    with serving(mounted) as outer:
        for url in (own_url, f"{own_url}/db/app", f"{own_url}/db/missing", f"{outer}/sql/db/app"):
            monkeypatch.setenv("RAYLITE_URL", url)
            cli("create", "scratch")
            cli("delete", "scratch", "--yes")
    assert "scratch" not in raylite.list_databases()


def test_url_that_tells_no_system_is_refused(own_url, dead_url, mute_url, monkeypatch):
    raylite.connect("kept", create=True)
    with (
        serving(JSONResponse({"result": {}})) as another_program,
        socket.create_server(("127.0.0.1", 0)) as silent,
    ):
        hanging = f"http://127.0.0.1:{silent.getsockname()[1]}"
        for url in (dead_url, mute_url, another_program, hanging, "http://me:secret@127.0.0.1/db/kept"):
            monkeypatch.setenv("RAYLITE_URL", url)
            message = " ".join(cli("delete", "kept", "--yes", status=1).stderr.split())
            assert "cannot tell whether RAYLITE_URL names the local system" in message
            assert "unset RAYLITE_URL or add --data" in message
            assert "secret" not in message
    assert "kept" in raylite.list_databases()
