"""A bucket on loopback that speaks a little of S3, Azure and Google Cloud Storage, and refuses requests as they do."""

import hashlib
import json
import os
import re
import threading
import time
from contextlib import contextmanager
from email.utils import formatdate
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from urllib.parse import parse_qsl, unquote, urlsplit

from raylite.actors.cold.object_store import open_remote_store

_IMMUTABLE = "This operation is not permitted as the blob is immutable due to"
_R2_LOCK = ("ObjectLockedByBucketPolicy", "The object is locked by the bucket policy.")
PROTECTIONS = {
    "Azure without permission": (
        "az",
        (403, "AuthorizationPermissionMismatch", "This request is not authorized."),
    ),
    "Azure immutable": ("az", (409, "BlobImmutableDueToPolicy", f"{_IMMUTABLE} a policy.")),
    "Azure legal hold": (
        "az",
        (409, "BlobImmutableDueToLegalHold", f"{_IMMUTABLE} one or more legal holds."),
    ),
    "R2 lock": ("s3", (409, *_R2_LOCK)),
    "R2 lock as 403": ("s3", (403, *_R2_LOCK)),
    "Google retention": (
        "gs",
        (403, "RetentionPolicyNotMet", "The object is subject to a retention policy."),
    ),
}
"""Each protected bucket's scheme, and its response to a deletion or an overwrite."""
NOT_IMPLEMENTED = (
    501,
    "NotImplemented",
    "A header you provided implies functionality that is not implemented",
)


def set_dummy_credentials(monkeypatch):
    """Replace the credentials for all providers, so that no client looks for a metadata service."""
    for name in [name for name in os.environ if name.startswith(("AWS_", "AZURE_", "GOOGLE_"))]:
        monkeypatch.delenv(name)
    google = {"private_key": "", "private_key_id": "", "client_email": "", "disable_oauth": True}
    for name, value in {
        "AWS_ACCESS_KEY_ID": "dummy",
        "AWS_SECRET_ACCESS_KEY": "dummy-secret",
        "AWS_REGION": "us-east-1",
        "AWS_EC2_METADATA_DISABLED": "true",
        "AZURE_STORAGE_ACCOUNT_NAME": "dummy",
        "AZURE_STORAGE_ACCOUNT_KEY": "ZHVtbXk=",
        "GOOGLE_SERVICE_ACCOUNT_KEY": json.dumps(google),
    }.items():
        monkeypatch.setenv(name, value)
    open_remote_store.cache_clear()


class MockBucket(ThreadingHTTPServer):
    """The server. It ignores a listing's offset, like Azurite, and an upload's checksum, like SeaweedFS.

    Attributes:
        protection: The response to deleting or overwriting an object that is younger than `lock_seconds`.
        refusals: The response to every request of a method.
        damages: The methods whose next body is damaged on its way.
    """

    request_queue_size = 512

    def __init__(self, scheme, protection):
        super().__init__(("127.0.0.1", 0), _Handler)
        self.scheme, self.protection, self.lock_seconds = scheme, protection, float("inf")
        self.url = f"{scheme}://bucket?endpoint=http://127.0.0.1:{self.server_port}"
        self.objects, self.written_at, self.refusals, self.damages, self.requests = {}, {}, {}, [], []
        self.now, self.lock = time.time(), threading.Lock()

    def is_locked(self, name):
        return (
            self.protection and name in self.objects and self.now - self.written_at[name] < self.lock_seconds
        )


@contextmanager
def mock_bucket(monkeypatch, scheme, protection=None):
    set_dummy_credentials(monkeypatch)
    with MockBucket(scheme, protection) as server:
        threading.Thread(target=server.serve_forever, args=(0.01,), daemon=True).start()
        try:
            yield server
        finally:
            server.shutdown()


class _Handler(BaseHTTPRequestHandler):
    disable_nagle_algorithm = True

    def respond(self):
        bucket, url = self.server, urlsplit(self.path)
        body = self.rfile.read(int(self.headers["Content-Length"] or 0))
        name = unquote(url.path).removeprefix("/bucket").lstrip("/")
        with bucket.lock:
            bucket.requests.append(self.command)
            if self.command in bucket.refusals:
                self.refuse(*bucket.refusals[self.command])
            elif self.command == "PUT":
                self.put(name, body)
            elif self.command == "DELETE":
                self.refuse(*self.delete(name))
            elif self.command == "POST":
                status, _, message = self.delete(
                    unquote(re.search(r"DELETE /bucket/(\S+)", body.decode())[1])
                )
                part = f"Content-ID: 0\r\n\r\nHTTP/1.1 {status} {message}\r\nx-ms-version: 1\r\n\r\n"
                self.reply(
                    202,
                    f"--b\r\n{part}\r\n--b--\r\n".encode(),
                    {"Content-Type": "multipart/mixed; boundary=b"},
                )
            elif name:
                self.get(name)
            else:
                self.list(dict(parse_qsl(url.query)).get("prefix", ""))

    do_GET = do_HEAD = do_PUT = do_POST = do_DELETE = respond

    def put(self, name, body):
        bucket = self.server
        if bucket.is_locked(name):
            self.refuse(*bucket.protection)
        elif name in bucket.objects:
            self.reply(409 if bucket.scheme == "az" else 412)
        else:
            bucket.objects[name], bucket.written_at[name] = self.transfer(body), bucket.now
            etag = "0x1" if bucket.scheme == "az" else hashlib.md5(bucket.objects[name]).hexdigest()
            self.reply(200, headers={"ETag": f'"{etag}"'})

    def delete(self, name):
        if self.server.is_locked(name):
            return self.server.protection
        self.server.objects.pop(name, None)
        return 202, "Accepted", "Accepted"

    def get(self, name):
        if (data := self.server.objects.get(name)) is None:
            self.reply(404)
        elif not self.headers["Range"]:
            self.reply(200, self.transfer(data))
        else:
            first, last = map(int, re.findall(r"\d+", self.headers["Range"]))
            part = data[first : last + 1]
            extent = f"bytes {first}-{first + len(part) - 1}/{len(data)}"
            self.reply(206 if part else 416, part, {"Content-Range": extent})

    def list(self, prefix):
        bucket, items = self.server, ""
        for name in sorted(name for name in bucket.objects if name.startswith(prefix)):
            size, at = len(bucket.objects[name]), bucket.written_at[name]
            items += (
                f"<Blob><Name>{name}</Name><Properties><Last-Modified>{formatdate(at, usegmt=True)}</Last-Modified>"
                f"<Content-Length>{size}</Content-Length><Content-Type>a/b</Content-Type></Properties></Blob>"
                if bucket.scheme == "az"
                else f"<Contents><Key>{name}</Key><Size>{size}</Size>"
                f"<LastModified>{time.strftime('%Y-%m-%dT%H:%M:%SZ', time.gmtime(at))}</LastModified></Contents>"
            )
        items = f"<Blobs>{items}</Blobs>" if bucket.scheme == "az" else items
        self.reply(200, f"<Result>{items}</Result>".encode())

    def transfer(self, data):
        if self.command not in self.server.damages:
            return data
        self.server.damages.remove(self.command)
        return bytes([data[0] ^ 1]) + data[1:]

    def refuse(self, status, code, message):
        self.reply(status, f"<Error><Code>{code}</Code><Message>{message}</Message></Error>".encode())

    def reply(self, status, body=b"", headers=None):
        self.send_response(status)
        usual = {"Content-Length": len(body), "ETag": '"1"', "Last-Modified": self.date_time_string()}
        for name, value in (usual | (headers or {})).items():
            self.send_header(name, str(value))
        self.end_headers()
        self.wfile.write(b"" if self.command == "HEAD" else body)

    def log_message(self, *_):
        pass
