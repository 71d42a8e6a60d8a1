"""S3 cold storage takes credentials, the region and the endpoint from an AWS profile."""

import hashlib
import json
import os
import re
import threading
import time
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

import pytest

from raylite.actors.cold.aws_profile import obstore_options_from_profile
from raylite.actors.cold.object_store import open_remote_store
from raylite.protocol.errors import Error, ParameterError


class Recorder(BaseHTTPRequestHandler):
    def do_PUT(self):
        body = self.rfile.read(int(self.headers["content-length"]))
        key, region = re.search(r"Credential=(\w+)/\d+/([\w-]+)/", self.headers["authorization"]).groups()
        self.server.signers.append((key, region, self.headers["x-amz-security-token"]))
        self.send_response(200)
        self.send_header("etag", hashlib.md5(body).hexdigest())
        self.send_header("content-length", "0")
        self.end_headers()

    def log_message(self, *_):
        pass


@pytest.fixture
def put(tmp_path, monkeypatch):
    """Store an object with the given files and variables. Return the key, region and token of the request."""
    server = ThreadingHTTPServer(("127.0.0.1", 0), Recorder)
    server.signers = []
    threading.Thread(target=server.serve_forever, args=(0.01,), daemon=True).start()
    for name in [name for name in os.environ if name.startswith("AWS_")]:
        monkeypatch.delenv(name)
    endpoint = f"http://127.0.0.1:{server.server_port}"
    monkeypatch.setenv("HOME", str(tmp_path))
    monkeypatch.setenv("AWS_EC2_METADATA_DISABLED", "true")
    monkeypatch.setenv("AWS_METADATA_ENDPOINT", endpoint)
    (tmp_path / ".aws").mkdir()

    def run(config, credentials="", options="", **variables):
        (tmp_path / ".aws/config").write_text(f"{config}\nendpoint_url = {endpoint}\n")
        (tmp_path / ".aws/credentials").write_text(credentials)
        for name, value in variables.items():
            monkeypatch.setenv(name, value)
        run.store = open_remote_store.__wrapped__(f"s3://bucket/prefix{options}", 20)
        return run.again()

    def again():
        run.store.put("object", b"1")
        return server.signers.pop()

    run.again = again
    yield run
    server.shutdown()
    server.server_close()


def keys(profile, key):
    return f"[{profile}]\naws_access_key_id = {key}\naws_secret_access_key = dummy\n"


def test_default_profile(put):
    assert put("[default]\nregion = eu-central-1", keys("default", "A")) == ("A", "eu-central-1", None)


def test_named_profile(put):
    credentials = keys("default", "A") + keys("work", "B")
    assert put("[profile work]\nregion = eu-west-3", credentials, AWS_PROFILE="work") == (
        "B",
        "eu-west-3",
        None,
    )


def test_temporary_credentials_from_a_process(put, tmp_path):
    issued = {"Version": 1, "AccessKeyId": "C", "SecretAccessKey": "dummy", "SessionToken": "t"}
    (tmp_path / "issued.json").write_text(json.dumps(issued))
    config = f"[default]\nregion = eu-west-3\ncredential_process = cat {tmp_path}/issued.json"
    assert put(config) == ("C", "eu-west-3", "t")


def test_variables_take_precedence(put):
    variables = {"AWS_ACCESS_KEY_ID": "D", "AWS_SECRET_ACCESS_KEY": "dummy", "AWS_REGION": "us-west-2"}
    assert put("[default]\nregion = eu-west-3", keys("default", "A"), **variables) == ("D", "us-west-2", None)


@pytest.mark.slow
def test_profile_of_a_location_takes_precedence_over_variables(put):
    variables = {
        "AWS_ACCESS_KEY_ID": "D",
        "AWS_SECRET_ACCESS_KEY": "dummy",
        "AWS_SESSION_TOKEN": "t",
        "AWS_SKIP_SIGNATURE": "true",
        "AWS_REGION": "us-west-2",
        "AWS_PROFILE": "default",
        "AWS_ENDPOINT_URL_S3": GENERAL,
    }
    files = "[profile eu]\nregion = eu-west-3", keys("default", "A") + keys("eu", "B")
    assert put(*files, "?profile=eu", **variables) == ("B", "eu-west-3", None)
    assert put(*files, "?profile=eu&region=eu-north-1", **variables) == ("B", "eu-north-1", None)
    with pytest.raises(ParameterError, match=r"(?s)missing.*the profile in the URL"):
        put(*files, "?profile=missing")


@pytest.mark.slow
def test_changed_credentials_are_picked_up(put, tmp_path):
    assert put("[default]\nregion = eu-west-3", keys("default", "OLD"))[0] == "OLD"
    (tmp_path / ".aws/credentials").write_text(keys("default", "NEWER"))
    deadline = time.monotonic() + 10
    while put.again()[0] != "NEWER":
        assert time.monotonic() < deadline


def test_unknown_profile_is_refused(put):
    with pytest.raises(ParameterError, match=r"AWS profile cannot be read.*missing"):
        put("[default]", AWS_PROFILE="missing")


@pytest.mark.parametrize(
    ("line", "message"),
    [("", "profile default has no credentials"), ("credential_process = false", "credentials")],
)
def test_profile_without_credentials_is_a_raylite_error(put, line, message):
    with pytest.raises(Error, match=message):
        put(f"[default]\nregion = eu-west-3\n{line}")


GENERAL, FOR_S3 = "http://127.0.0.1:1", "http://127.0.0.1:2"
SERVICES = f"""
[services storage]
s3 =
  endpoint_url = {FOR_S3}
[services queues]
sqs =
  endpoint_url = http://127.0.0.1:3
"""


@pytest.fixture
def endpoint(tmp_path, monkeypatch):
    """Return the endpoint that raylite takes from a default profile with these lines. Send no request."""
    for name in [name for name in os.environ if name.startswith("AWS_")]:
        monkeypatch.delenv(name)
    monkeypatch.setenv("HOME", str(tmp_path))
    monkeypatch.setenv("AWS_EC2_METADATA_DISABLED", "true")
    (tmp_path / ".aws").mkdir()

    def run(lines):
        (tmp_path / ".aws/config").write_text(f"[default]\n{lines}\n{SERVICES}")
        return obstore_options_from_profile().get("endpoint")

    return run


@pytest.mark.slow
@pytest.mark.parametrize(
    ("lines", "expected"),
    [
        ("region = eu-west-3", None),
        (f"endpoint_url = {GENERAL}", GENERAL),
        ("services = storage", FOR_S3),
        (f"services = storage\nendpoint_url = {GENERAL}", FOR_S3),
        (f"services = queues\nendpoint_url = {GENERAL}", GENERAL),
        ("services = queues\nregion = eu-west-3", None),
        ("services = storage\nignore_configured_endpoint_urls = true", None),
    ],
)
def test_endpoint_is_chosen_as_in_aws_tools(endpoint, lines, expected):
    assert endpoint(lines) == expected


def test_endpoint_variable_takes_precedence(endpoint, monkeypatch):
    monkeypatch.setenv("AWS_ENDPOINT", GENERAL)
    assert endpoint("services = storage") is None


@pytest.mark.parametrize("lines", ["services = missing", "endpoint_url = no url"])
def test_invalid_endpoint_is_refused(endpoint, lines):
    with pytest.raises(ParameterError, match="AWS profile cannot be read"):
        endpoint(lines)
