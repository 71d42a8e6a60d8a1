"""Each location in a bucket can have its own region, endpoint and account."""

import json
import threading
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

import pytest
from tests.support.s3_server import Server

from raylite.actors.cold.folder_store import open_store
from raylite.actors.startup.cold_location import absolute_cold_storage_address
from raylite.protocol.errors import ParameterError, Unreachable


@pytest.mark.slow
@pytest.mark.parametrize("variable", ["AWS_ENDPOINT", "AWS_ENDPOINT_URL", "AWS_ENDPOINT_URL_S3"])
def test_two_locations_have_their_own_regions_and_endpoints(variable, monkeypatch):
    with Server("us-east-1") as home, Server("eu-west-1") as abroad:
        default, bucket = home.open(monkeypatch), abroad.make_bucket()
        monkeypatch.setenv(variable, home.endpoint)
        open_store(f"s3://{bucket}/a?region=eu-west-1&endpoint={abroad.endpoint}").put("one", b"1")
        default.put("two", b"2")
        assert abroad.objects(bucket) == {"a/one": b"1"}
        with pytest.raises(Unreachable, match=r"(?s)another region.*\?region="):
            open_store(f"s3://{bucket}/a?endpoint={abroad.endpoint}").put("three", b"3")


@pytest.mark.slow
@pytest.mark.parametrize("path", ["", "/", "/a/b/", "/a b", "/a%20b", "/é+~", "/100%25"])
def test_options_do_not_change_the_names_of_objects(path, server, monkeypatch):
    server.open(monkeypatch)
    url = f"s3://{server.make_bucket()}{path}"
    open_store(url).put("one", b"1")
    assert open_store(f"{url}?endpoint={server.endpoint}").read("one") == b"1"


class PathRecorder(BaseHTTPRequestHandler):
    def do_GET(self):
        self.server.requests.append((self.path, self.headers["authorization"] or ""))
        self.send_error(404)

    def log_message(self, *_):
        pass


@pytest.mark.parametrize(
    ("url", "signer"), [("gs://bucket/a?", ""), ("az://bucket/a?account=second&", "SharedKey second:")]
)
def test_endpoint_of_the_other_providers(url, signer, monkeypatch):
    account = {"private_key": "", "private_key_id": "", "client_email": "", "disable_oauth": True}
    monkeypatch.setenv(
        "GOOGLE_SERVICE_ACCOUNT_KEY", json.dumps(account | {"gcs_base_url": "http://127.0.0.1:1"})
    )
    monkeypatch.setenv("AZURE_STORAGE_ENDPOINT", "http://127.0.0.1:1")
    monkeypatch.setenv("AZURE_STORAGE_ACCOUNT_NAME", "first")
    monkeypatch.setenv("AZURE_STORAGE_ACCOUNT_KEY", "ZHVtbXk=")
    with ThreadingHTTPServer(("127.0.0.1", 0), PathRecorder) as server:
        server.requests = []
        threading.Thread(target=server.serve_forever, args=(0.01,), daemon=True).start()
        try:
            assert open_store(f"{url}endpoint=http://127.0.0.1:{server.server_port}").read("one") is None
        finally:
            server.shutdown()
    ((path, authorization),) = server.requests
    assert path.replace("%2F", "/") == "/bucket/a/one"
    assert authorization.startswith(signer)


def test_equal_locations_are_stored_and_printed_alike():
    for options in ("region=r&endpoint=https://host:9000/", "endpoint=https%3A%2F%2Fhost%3A9000&region=r&"):
        assert (
            absolute_cold_storage_address(f"s3://b/p?{options}")
            == "s3://b/p?endpoint=https://host:9000&region=r"
        )


@pytest.mark.parametrize(
    ("url", "message"),
    [
        ("s3://b/p?regoin=eu-west-1", "unknown option 'regoin'"),
        ("s3://b/p?secret_access_key=hidden", "unknown option"),
        ("gs://b/p?profile=eu", "unknown option"),
        ("s3://b/p?region=a&region=b", "twice"),
        ("s3://b/p?region=", "invalid region"),
        ("s3://b/p?endpoint=host", "invalid endpoint"),
        ("s3://b/p?endpoint=https://user:hidden@host", "invalid endpoint"),
        ("s3://user:hidden@b/p", "password"),
    ],
)
def test_invalid_url_is_refused_without_showing_a_secret(url, message):
    for use in (absolute_cold_storage_address, open_store):
        with pytest.raises(ParameterError, match=message) as raised:
            use(url)
        assert "hidden" not in str(raised.value)
