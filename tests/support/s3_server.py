"""A server on loopback that speaks S3, with a bucket for whoever asks for one."""

from __future__ import annotations

import itertools
import logging
import re
import threading
import time
import urllib.request
from collections.abc import Iterable
from pathlib import Path
from typing import Self

import pytest
from moto.s3.models import s3_backends
from moto.server import DomainDispatcherApplication, create_backend_app
from werkzeug.serving import make_server

from raylite.actors.cold.folder_store import open_store
from raylite.actors.cold.store import Store

_PREFIX = "some/prefix"
_OWNER = ("123456789012", "aws")
"""Whose buckets a server has unless a request says otherwise."""
_BUCKETS = map("bucket-{}".format, itertools.count(1))
"""Buckets outlive the servers of a process."""


class Server:
    """A context manager.

    Attributes:
        region, key: If set, a signed request must name this region and this access key.
        ignores_conditional_writes: Whether a write replaces an object despite `If-None-Match`.
        is_protected: Whether deletion is denied and, as with Object Lock, a write needs a checksum.
        delay_seconds: The time that each request waits.
    """

    def __init__(self, region: str = "", key: str = "") -> None:
        logging.getLogger("werkzeug").setLevel(logging.ERROR)
        self.region, self.key, self.ignores_conditional_writes = region, key, False
        self.delay_seconds, self.is_protected = 0.0, False
        self._moto = DomainDispatcherApplication(create_backend_app)
        self.endpoint = self._bucket = ""

    def __enter__(self) -> Self:
        self._server = make_server("127.0.0.1", 0, self._respond, threaded=True)
        threading.Thread(target=self._server.serve_forever, args=(0.05,), daemon=True).start()
        self.endpoint = f"http://127.0.0.1:{self._server.port}"
        return self

    def __exit__(self, *_: object) -> None:
        self._server.shutdown()
        self._server.server_close()

    def _respond(self, request, start_response):
        time.sleep(self.delay_seconds)
        if self.ignores_conditional_writes:
            request.pop("HTTP_IF_NONE_MATCH", None)
        method = request["REQUEST_METHOD"]
        if self.is_protected and (
            method in ("DELETE", "POST") or (method == "PUT" and "HTTP_X_AMZ_CHECKSUM_SHA256" not in request)
        ):
            request["wsgi.input"].read(int(request.get("CONTENT_LENGTH") or 0))
            start_response(
                {"DELETE": "403 Forbidden", "POST": "200 OK", "PUT": "400 Bad Request"}[method], []
            )
            error = b"<Error><Key>x</Key><Code>AccessDenied</Code><Message>Access Denied</Message></Error>"
            return [b"<DeleteResult>%s</DeleteResult>" % error if method == "POST" else error]
        if signer := re.search(r"Credential=(\w+)/\d+/([\w-]+)/", request.get("HTTP_AUTHORIZATION", "")):
            is_wrong_region = self.region not in ("", signer[2])
            if is_wrong_region or self.key not in ("", signer[1]):
                request["wsgi.input"].read(int(request.get("CONTENT_LENGTH") or 0))
                start_response("301 Moved Permanently" if is_wrong_region else "403 Forbidden", [])
                return [b""]
        return self._moto(request, start_response)

    def make_bucket(self, bucket: str = "") -> str:
        """Create a bucket, by default with a new name, and return its name."""
        bucket = bucket or next(_BUCKETS)
        request = urllib.request.Request(f"{self.endpoint}/{bucket}", method="PUT")
        with urllib.request.urlopen(request, timeout=20) as answer:
            assert answer.status == 200
        return bucket

    @staticmethod
    def objects(bucket: str) -> dict[str, bytes]:
        """Return a bucket's objects, past HTTP."""
        account, partition = _OWNER
        return {
            name: one.value for name, one in s3_backends[account][partition].get_bucket(bucket).keys.items()
        }

    @staticmethod
    def empty_bucket(bucket: str) -> None:
        """Delete a bucket's objects, past HTTP."""
        account, partition = _OWNER
        s3_backends[account][partition].get_bucket(bucket).keys.clear()

    @staticmethod
    def copy_folder(folder: Path, bucket: str) -> None:
        """Put a folder's files into a bucket, past HTTP."""
        account, partition = _OWNER
        for path in filter(Path.is_file, folder.rglob("*")):
            s3_backends[account][partition].put_object(
                bucket, str(path.relative_to(folder)), path.read_bytes()
            )

    def fill(self, names: Iterable[str]) -> None:
        """Puts empty objects into the bucket that was opened last, past HTTP."""
        account, partition = _OWNER
        backend = s3_backends[account][partition]
        for name in names:
            backend.put_object(self._bucket, f"{_PREFIX}/{name}", b"")

    def open(self, environment: pytest.MonkeyPatch, *, make: bool = True, seconds: float = 20) -> Store:
        """A store in a bucket of its own, found by what the provider's tools read from the environment."""
        environment.setenv("AWS_ENDPOINT_URL", self.endpoint)
        environment.setenv("AWS_REGION", "us-east-1")
        environment.setenv("AWS_ACCESS_KEY_ID", "test")
        environment.setenv("AWS_SECRET_ACCESS_KEY", "test")
        self._bucket = self.make_bucket() if make else next(_BUCKETS)
        return open_store(f"s3://{self._bucket}/{_PREFIX}", seconds)
