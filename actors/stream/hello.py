"""How two processes greet each other: who they are, and that both hold this system's key. No I/O.

    dialler  HELLO    who I am, whom I expect here, whether this is a trunk, 32 random bytes
    listener WELCOME  mac, who I am, 32 random bytes     (or REFUSAL, a reason in words)
    dialler  PROOF    mac

Each mac is HMAC-SHA256, under the system's key, of the sender's side and both greetings whole. The random bytes make
each good for one connection, the side makes it useless when sent back, and the names bind it to these two actors.
The frame's number says protocol and version, so any version can refuse any other. What follows the hello is
not covered by a mac: against somebody on the path who changes bytes, use TLS.

TLS for the stream, from the same files as Ray's own.
"""

from __future__ import annotations

import hmac
import ssl
import struct
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from typing import Final, NamedTuple

import msgspec

from raylite.actors.platform import machine
from raylite.actors.platform.machine import token_hex
from raylite.actors.stream.codec import HELLO, PROOF, REFUSAL, WELCOME, Frame, Violation, append_frame
from raylite.policies.errors import Error, Unauthorized, Unreachable
from raylite.policies.versions import PROTOCOL

_MAGIC: Final = int.from_bytes(b"raylite", "big")
_NUMBER: Final = _MAGIC << 8 | PROTOCOL
_MAC_BYTES: Final = 32
_NONCE_BYTES: Final = 32
STOPPED: Final = "the actor has stopped"
"""The reason of the `Unreachable` error with which a fenced actor rejects a connection or a request."""


def derive_key(token: bytes, system_id: str) -> bytes:
    """This system's 32-byte key: HKDF-SHA256 (RFC 5869) of the cluster's token, salted with the system's id."""
    return hkdf(token, system_id.encode(), b"raylite stream")


def hkdf(secret: bytes, salt: bytes, info: bytes) -> bytes:
    """The first 32 bytes of HKDF-SHA256 (RFC 5869)."""
    return hmac.digest(hmac.digest(salt, secret, "sha256"), info + b"\x01", "sha256")


def new_process_id() -> str:
    """A random name for this incarnation of a process, 16 hex digits."""
    return token_hex(8)


@dataclass(frozen=True, slots=True)
class Identity:
    """Who this process is. key: from `derive_key`; process: one incarnation of it."""

    actor: str
    region: str
    key: bytes = field(repr=False)
    process: str = field(default_factory=new_process_id)


class Peer(msgspec.Struct, frozen=True):
    """Who is at the other end, proven by the hello."""

    actor: str
    region: str
    process: str


class Endpoint(msgspec.Struct, frozen=True):
    """Where an actor listens.

    Attributes:
        host: The IP address or DNS name.
        host_actor: The name of the host that listens there, if the actor is its guest. Otherwise "".
    """

    host: str
    port: int
    actor: str
    region: str
    host_actor: str = ""

    def of_process(self) -> Endpoint:
        """Return the endpoint of the actor that owns the listener."""
        return Endpoint(self.host, self.port, self.host_actor, self.region) if self.host_actor else self

    def __str__(self) -> str:
        return f"{self.actor} at {self.host}:{self.port}"


class _Greeting(msgspec.Struct, frozen=True, array_like=True):
    """expects: the name that a dialler expects to find, "" from a listener."""

    actor: str
    region: str
    process: str
    nonce: bytes
    expects: str = ""
    is_trunk: bool = False

    def peer(self) -> Peer:
        return Peer(self.actor, self.region, self.process)


_GREETING: Final = msgspec.msgpack.Decoder(_Greeting)


def _greet(identity: Identity, expects: str = "", *, is_trunk: bool = False) -> bytes:
    nonce = machine.here.token(_NONCE_BYTES)
    return msgspec.msgpack.encode(
        _Greeting(identity.actor, identity.region, identity.process, nonce, expects, is_trunk)
    )


def _greeting(encoded: bytes) -> _Greeting:
    try:
        found = _GREETING.decode(encoded)
    except (ValueError, RecursionError) as error:
        raise Violation(f"invalid handshake message: {error}") from error
    if len(found.nonce) != _NONCE_BYTES:
        raise Violation(f"handshake nonce has {len(found.nonce)} bytes, expected {_NONCE_BYTES}")
    return found


def _mac(key: bytes, side: bytes, hello: bytes, welcome: bytes) -> bytes:
    sizes = struct.pack(">QII", _NUMBER, len(hello), len(welcome))
    return hmac.digest(key, b"".join((b"raylite ", side, sizes, hello, welcome)), "sha256")


def _frame(kind: int, payload: bytes) -> bytes:
    buffer = bytearray()
    append_frame(buffer, kind, _NUMBER, payload)
    return bytes(buffer)


def _version(frame: Frame) -> int:
    protocol, version = divmod(frame.number, 256)
    if protocol != _MAGIC:
        raise Violation("the peer does not use the raylite protocol")
    return version


def _version_mismatch(listener: int, dialler: int) -> str:
    """Describe the mismatch for the dialler, which is the side that reports it."""
    return f"the peer uses protocol version {listener}, but this process uses version {dialler}"


class Dialling:
    """The dialler's side of one hello."""

    def __init__(self, identity: Identity, endpoint: Endpoint, *, is_trunk: bool = False) -> None:
        self._identity, self._endpoint = identity, endpoint
        self._hello = _greet(identity, endpoint.actor, is_trunk=is_trunk)

    def hello(self) -> bytes:
        """What the dialler sends first."""
        return _frame(HELLO, self._hello)

    def take(self, frame: Frame) -> tuple[Peer, bytes]:
        """The peer and the proof to send, for the listener's first frame.

        Raises `Unauthorized` for another key, `Unreachable` for another actor, version or a refusal, `Violation`.
        """
        version = _version(frame)
        advice = "" if version == PROTOCOL else "Use the same raylite release on every node and client."
        if frame.kind == REFUSAL:
            raise self._unreachable(bytes(frame.payload).decode(errors="replace"), advice)
        if version != PROTOCOL:
            raise self._unreachable(_version_mismatch(version, PROTOCOL), advice)
        if frame.kind != WELCOME:
            raise Violation(f"handshake failed: expected WELCOME, received frame kind {frame.kind}")
        mac, welcome = bytes(frame.payload[:_MAC_BYTES]), bytes(frame.payload[_MAC_BYTES:])
        greeting = _greeting(welcome)
        key = self._identity.key
        if not hmac.compare_digest(mac, _mac(key, b"listener", self._hello, welcome)):
            raise Unauthorized(str(self._endpoint))
        if greeting.actor != self._endpoint.actor:
            raise self._unreachable(f"the address now belongs to {greeting.actor}")
        return greeting.peer(), _frame(PROOF, _mac(key, b"dialler", self._hello, welcome))

    def _unreachable(self, reason: str, advice: str = "") -> Error:
        return Unreachable(str(self._endpoint), reason, advice)


class Refused(Exception):
    """The dialler is turned away. answer: bytes to send before the connection is closed, or none."""

    def __init__(self, reason: str, answer: bytes = b"") -> None:
        super().__init__(reason)
        self.answer = answer


class Listening:
    """The listener's side of one hello. `find` returns the identity of each actor that this listener serves.

    Attributes:
        expected: The actor that the dialler asked for.
        is_trunk: Whether the dialler asked for a trunk.
    """

    def __init__(self, identity: Identity, find: Callable[[str], Identity | None] | None = None) -> None:
        self.expected, self.is_trunk = "", False
        self._identity, self._find = identity, find or {identity.actor: identity}.get
        self._hello = b""
        self._welcome = b""
        self._peer = Peer("", "", "")

    def take(self, frame: Frame) -> bytes | Peer:
        """Bytes to send while it goes on, the peer once it has proven itself; raises `Refused`, `Violation`."""
        return self._check(frame) if self._hello else self._answer(frame)

    def _answer(self, frame: Frame) -> bytes:
        version = _version(frame)
        if version != PROTOCOL:
            raise _refusal(_version_mismatch(PROTOCOL, version))
        if frame.kind != HELLO:
            raise Violation(f"handshake failed: expected HELLO, received frame kind {frame.kind}")
        hello = bytes(frame.payload)
        greeting = _greeting(hello)
        self.expected, self.is_trunk = greeting.expects, greeting.is_trunk
        identity = self._find(self.expected)
        if identity is None and self.expected == self._identity.actor:
            raise _refusal(STOPPED)
        if identity is None:
            raise _refusal(f"the address now belongs to {self._identity.actor}")
        self._hello, self._welcome, self._peer = hello, _greet(identity), greeting.peer()
        return _frame(WELCOME, self._own_mac(b"listener") + self._welcome)

    def _check(self, frame: Frame) -> Peer:
        if frame.kind != PROOF or frame.number != _NUMBER:
            raise Violation(f"handshake failed: expected PROOF, received frame kind {frame.kind}")
        if not hmac.compare_digest(bytes(frame.payload), self._own_mac(b"dialler")):
            raise Refused(f"{self._peer.actor} failed authentication")
        return self._peer

    def _own_mac(self, side: bytes) -> bytes:
        return _mac(self._identity.key, side, self._hello, self._welcome)


def _refusal(reason: str) -> Refused:
    return Refused(reason, _frame(REFUSAL, reason.encode()))


class Tls(NamedTuple):
    """The contexts of both sides of a connection; each side shows its certificate and checks the other's."""

    server: ssl.SSLContext
    client: ssl.SSLContext


def tls_from_environment(environment: Mapping[str, str]) -> Tls | None:
    """Contexts by Ray's variables, None unless RAY_USE_TLS is 1.

    RAY_TLS_SERVER_CERT, RAY_TLS_SERVER_KEY, RAY_TLS_CA_CERT are paths of PEM files; a certificate must name the address
    at which its process listens, as Ray wants it too. Raises KeyError for a missing variable, OSError or
    ssl.SSLError for a file that does not do.
    """
    if environment.get("RAY_USE_TLS", "0").lower() not in ("1", "true"):
        return None
    certificate, key = environment["RAY_TLS_SERVER_CERT"], environment["RAY_TLS_SERVER_KEY"]
    authority = environment["RAY_TLS_CA_CERT"]
    server = ssl.create_default_context(ssl.Purpose.CLIENT_AUTH, cafile=authority)
    client = ssl.create_default_context(ssl.Purpose.SERVER_AUTH, cafile=authority)
    server.verify_mode = ssl.CERT_REQUIRED
    for context in (server, client):
        context.minimum_version = ssl.TLSVersion.TLSv1_2
        # Python 3.13 sets this flag, which rejects the CA of Ray's TLS guide. Ray's own connections accept that CA.
        context.verify_flags &= ~ssl.VERIFY_X509_STRICT
        context.load_cert_chain(certificate, key)
    return Tls(server, client)
