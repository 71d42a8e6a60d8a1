"""`raylite serve --local` as a container runs it: with a token file, and until SIGTERM."""

import json
import os
import socket
import subprocess
import sys
from contextlib import contextmanager
from pathlib import Path

import pytest
from click.testing import CliRunner
from tests.support.http_server import unassigned_port
from tests.support.waiting import wait_until

import raylite
from raylite.cli.main import main
from raylite.cli.token_file import read_token, save_token


@contextmanager
def server(folder, port, token=""):
    command = [sys.executable, "-m", "raylite.cli.main", "serve", "--local", "--json", "--database=shop"]
    command += [f"--port={port}", f"--data={folder}/data", f"--token-file={folder}/token"]
    environment = os.environ | {"RAYLITE_TOKEN": token}
    with subprocess.Popen(command, env=environment, stdout=subprocess.PIPE, text=True) as process:
        try:
            yield process
        finally:
            process.kill()


def printed_by(process):
    text = ""
    while not text.endswith("}\n") and (line := process.stdout.readline()):
        text += line
    return json.loads(text)


@pytest.mark.slow
def test_token_is_printed_once_and_kept(tmp_path):
    url = f"http://127.0.0.1:{(port := unassigned_port())}/db/shop"
    with server(tmp_path, port) as process:
        token = printed_by(process)["token"]
        raylite.connect(url, token=token).exec("CREATE TABLE t AS SELECT 1 AS n")
    assert (tmp_path / "token").stat().st_mode & 0o777 == 0o600
    with server(tmp_path, port, "chosen") as process:
        assert printed_by(process).keys() == {"serving", "data"}
        raylite.connect(url, token="chosen")
        with pytest.raises(raylite.Unauthorized):
            raylite.connect(url, token=token)
    with server(tmp_path, port) as process:
        assert printed_by(process).keys() == {"serving", "data", "token_file"}
        assert raylite.connect(url, token=token).execute("SELECT n FROM t").rows == [(1,)]
        with pytest.raises(raylite.Unauthorized):
            raylite.connect(url, token="")


@pytest.mark.slow
def test_token_goes_to_a_file_instead_of_a_pipe(tmp_path):
    command = [sys.executable, "-m", "raylite.cli.main", "serve", "--local", f"--data={tmp_path}/new"]
    command += [f"--port={(port := unassigned_port())}", "--database=shop"]
    with subprocess.Popen(
        command, env=os.environ | {"RAYLITE_TOKEN": ""}, stdout=subprocess.PIPE, text=True
    ) as process:
        try:
            printed = process.stdout.readline()
            token = read_token(tmp_path / "new/token")
            raylite.connect(f"http://127.0.0.1:{port}/db/shop", token=token)
        finally:
            process.terminate()
        printed += process.stdout.read()
    assert (token in printed, "new/token" in printed) == (False, True)


@pytest.mark.slow
def test_failed_start_saves_no_token(tmp_path):
    with socket.create_server(("127.0.0.1", 0)) as taken, server(tmp_path, taken.getsockname()[1]) as process:
        assert process.wait(60) == 1
    assert not (tmp_path / "token").exists()


@pytest.mark.slow
def test_sigterm_during_the_start_is_a_clean_stop(tmp_path):
    with server(tmp_path, unassigned_port()) as process:
        wait_until((tmp_path / "data/lock").exists, what="the data directory")
        process.terminate()
        assert process.wait(60) == 0
    with server(tmp_path, unassigned_port()) as process:
        assert printed_by(process)["serving"]


@pytest.mark.parametrize(("content", "token"), [("", ""), ("\n", ""), (" secret\r\n", "secret")])
def test_space_around_a_token_is_ignored(tmp_path, content, token):
    (tmp_path / "token").write_text(content)
    assert read_token(tmp_path / "token") == token


@pytest.mark.parametrize("content", [b"two\nlines", b"\xff\xfe", b"\0\0"])
def test_file_without_a_usable_token_is_refused(tmp_path, content):
    (tmp_path / "token").write_bytes(content)
    with pytest.raises(raylite.Error, match="must contain one token"):
        read_token(tmp_path / "token")


def test_token_file_must_be_a_regular_file():
    with pytest.raises(raylite.Error, match="not a regular file"):
        read_token(Path(os.devnull))


def test_failures_name_the_file_and_leave_nothing(tmp_path):
    (folder := tmp_path / "token").mkdir()
    with pytest.raises(raylite.Error, match=f"Cannot read the token file {folder}"):
        read_token(folder)
    with pytest.raises(raylite.Error, match=f"Cannot write the token file {folder}"):
        save_token(folder, "secret")
    assert [*tmp_path.iterdir()] == [folder]


@pytest.mark.parametrize(
    ("options", "message"), [([], "requires --local"), (["--local", "--insecure"], "with --insecure")]
)
def test_token_file_is_not_silently_ignored(tmp_path, options, message):
    result = CliRunner().invoke(main, ["serve", f"--data={tmp_path}", f"--token-file={tmp_path}/t", *options])
    assert result.exit_code == 2
    assert message in result.stderr
