"""The handshake in which two processes identify themselves and prove that they hold the system's key, without I/O.

    dialler  HELLO    its identity, the actor it expects, whether to multiplex, a 32-byte nonce
    listener WELCOME  MAC, its identity, a 32-byte nonce (or REFUSAL, with a reason)
    dialler  PROOF    MAC

Each MAC is HMAC-SHA256, under the system's key, of the sender's role and both greetings. The nonces limit a
MAC to one connection, the role prevents reflecting it, and the names bind it to these two actors. The frame's
number holds the protocol and its version, so any version can refuse any other.

Frames after the handshake have no MAC, so only TLS protects them from tampering. This module also builds the
TLS contexts, from the same files as Ray's own.
"""

from __future__ import annotations

import hmac
import ssl
import struct
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from typing import Final, NamedTuple

import msgspec

from raylite.protocol.errors import Error, Unauthorized, Unreachable
from raylite.protocol.versions import PROTOCOL
from raylite.runtime.platform import machine
from raylite.runtime.platform.machine import token_hex
from raylite.runtime.stream.codec import (
    HANDSHAKE_AUTH_PROOF,
    HANDSHAKE_HELLO,
    HANDSHAKE_REFUSAL,
    HANDSHAKE_WELCOME,
    Frame,
    ProtocolViolation,
    append_frame,
)

CLIENT_NAME_PREFIX = "driver:"
_MAGIC: Final = int.from_bytes(b"raylite", "big")
_MAGIC_AND_PROTOCOL_VERSION: Final = _MAGIC << 8 | PROTOCOL
_MAC_BYTES: Final = 32
_NONCE_BYTES: Final = 32
ACTOR_STOPPED_REASON: Final = "the actor has stopped"
"""The reason of the `Unreachable` error with which a fenced actor rejects a connection or a request."""


def derive_auth_key(token: bytes, system_id: str) -> bytes:
    """Return the 32-byte key with which a raylite system's processes authenticate their connections.

    It is HKDF-SHA256 (RFC 5869) of the cluster's secret `token`, salted with `system_id`.
    """
    return hkdf(token, system_id.encode(), b"raylite stream")


def hkdf(secret: bytes, salt: bytes, info: bytes) -> bytes:
    """Derive a 32-byte key with HKDF-SHA256 (RFC 5869)."""
    return hmac.digest(hmac.digest(salt, secret, "sha256"), info + b"\x01", "sha256")


def new_process_id() -> str:
    """Return a random id of 16 hexadecimal digits for this incarnation of a process."""
    return token_hex(8)


@dataclass(frozen=True, slots=True)
class Identity:
    """The name, region and key with which an actor authenticates itself in a handshake.

    `auth_key` comes from `derive_auth_key`. `process_id` is a random id that changes whenever the process restarts.
    `compresses` says whether the actor compresses what it sends to actors in other regions.
    """

    actor_name: str
    region: str
    auth_key: bytes = field(repr=False)
    process_id: str = field(default_factory=new_process_id)
    compresses: bool = False


class Peer(msgspec.Struct, frozen=True):
    """The actor at the other end of a connection, as authenticated by the handshake."""

    actor_name: str
    region: str
    process_id: str


class Endpoint(msgspec.Struct, frozen=True):
    """The network address at which an actor accepts connections.

    Attributes:
        host: The IP address or DNS name.
        host_actor: For a hosted primary or replica, the name of the host actor that runs it. Otherwise "".
    """

    host: str
    port: int
    actor: str
    region: str
    host_actor: str = ""

    def listening_process_endpoint(self) -> Endpoint:
        """Return the endpoint of the actor that owns the listening socket.

        For a hosted primary or replica, that is its host actor's endpoint. Otherwise it is this endpoint.
        """
        return Endpoint(self.host, self.port, self.host_actor, self.region) if self.host_actor else self

    def __str__(self) -> str:
        return f"{self.actor} at {self.host}:{self.port}"


class _Greeting(msgspec.Struct, frozen=True, array_like=True):
    """The identity and nonce that each side sends in a handshake.

    `expected_actor_name` names the actor that the connecting side wants to reach. The listening side sends "".
    """

    actor_name: str
    region: str
    process_id: str
    nonce: bytes
    expected_actor_name: str = ""
    is_multiplexed: bool = False

    def to_peer(self) -> Peer:
        return Peer(self.actor_name, self.region, self.process_id)


_GREETING_DECODER: Final = msgspec.msgpack.Decoder(_Greeting)


def _encode_greeting(identity: Identity, expects: str = "", *, is_multiplexed: bool = False) -> bytes:
    nonce = machine.current_machine.secure_random_bytes(_NONCE_BYTES)
    return msgspec.msgpack.encode(
        _Greeting(identity.actor_name, identity.region, identity.process_id, nonce, expects, is_multiplexed)
    )


def _decode_greeting(encoded: bytes) -> _Greeting:
    try:
        greeting = _GREETING_DECODER.decode(encoded)
    except (ValueError, RecursionError) as error:
        raise ProtocolViolation(f"invalid handshake message: {error}") from error
    if len(greeting.nonce) != _NONCE_BYTES:
        raise ProtocolViolation(f"handshake nonce has {len(greeting.nonce)} bytes, expected {_NONCE_BYTES}")
    return greeting


def _compute_mac(key: bytes, role: bytes, hello: bytes, welcome: bytes) -> bytes:
    sizes = struct.pack(">QII", _MAGIC_AND_PROTOCOL_VERSION, len(hello), len(welcome))
    return hmac.digest(key, b"".join((b"raylite ", role, sizes, hello, welcome)), "sha256")


def _encode_handshake_frame(kind: int, payload: bytes) -> bytes:
    buffer = bytearray()
    append_frame(buffer, kind, _MAGIC_AND_PROTOCOL_VERSION, payload)
    return bytes(buffer)


def _parse_protocol_version(frame: Frame) -> int:
    protocol, version = divmod(frame.request_number, 256)
    if protocol != _MAGIC:
        raise ProtocolViolation("the peer does not use the raylite protocol")
    return version


def _describe_version_mismatch(listener: int, dialler: int) -> str:
    """Describe a mismatch of protocol versions from the view of the connecting side, which reports the error."""
    return f"the peer uses protocol version {listener}, but this process uses version {dialler}"


class ClientHandshake:
    """The state of the authentication handshake on the side that opens the connection."""

    def __init__(self, identity: Identity, endpoint: Endpoint, *, is_multiplexed: bool = False) -> None:
        self._identity = identity
        self._endpoint = endpoint
        self._hello_payload = _encode_greeting(identity, endpoint.actor, is_multiplexed=is_multiplexed)

    def encode_hello(self) -> bytes:
        """Return the HELLO frame, which starts the handshake."""
        return _encode_handshake_frame(HANDSHAKE_HELLO, self._hello_payload)

    def receive(self, frame: Frame) -> tuple[Peer, bytes]:
        """Check the server's first frame, and return the authenticated peer and the HANDSHAKE_AUTH_PROOF frame to send.

        Raises:
            Unauthorized: The server has another key.
            Unreachable: The server refused the handshake, is another actor, or has another protocol version.
            ProtocolViolation: The frame is malformed or of an unexpected kind.
        """
        version = _parse_protocol_version(frame)
        advice = "" if version == PROTOCOL else "Use the same raylite release on every node and client."
        if frame.kind == HANDSHAKE_REFUSAL:
            raise self._unreachable_error(bytes(frame.payload).decode(errors="replace"), advice)
        if version != PROTOCOL:
            raise self._unreachable_error(_describe_version_mismatch(version, PROTOCOL), advice)
        if frame.kind != HANDSHAKE_WELCOME:
            raise ProtocolViolation(f"handshake failed: expected WELCOME, received frame kind {frame.kind}")
        mac = bytes(frame.payload[:_MAC_BYTES])
        welcome = bytes(frame.payload[_MAC_BYTES:])
        greeting = _decode_greeting(welcome)
        key = self._identity.auth_key
        if not hmac.compare_digest(mac, _compute_mac(key, b"listener", self._hello_payload, welcome)):
            raise Unauthorized(str(self._endpoint))
        if greeting.actor_name != self._endpoint.actor:
            raise self._unreachable_error(f"the address now belongs to {greeting.actor_name}")
        return greeting.to_peer(), _encode_handshake_frame(
            HANDSHAKE_AUTH_PROOF, _compute_mac(key, b"dialler", self._hello_payload, welcome)
        )

    def _unreachable_error(self, reason: str, advice: str = "") -> Error:
        return Unreachable(str(self._endpoint), reason, advice)


class HandshakeRefused(Exception):
    """The listener rejects a handshake.

    `refusal_frame_to_send` holds the bytes, if any, to send before closing the socket.
    """

    def __init__(self, reason: str, refusal_frame_to_send: bytes = b"") -> None:
        super().__init__(reason)
        self.refusal_frame_to_send = refusal_frame_to_send


class ServerHandshake:
    """The state of the authentication handshake on the side that accepts the connection.

    `find` maps an actor's name to its identity, or to None if this server does not serve that actor.

    Attributes:
        expected_actor_name: The actor that the client asked for.
        is_multiplexed: Whether the client asked for a multiplexed socket.
    """

    def __init__(self, identity: Identity, find: Callable[[str], Identity | None] | None = None) -> None:
        self.expected_actor_name = ""
        self.is_multiplexed = False
        self._identity = identity
        self._find_identity = find or {identity.actor_name: identity}.get
        self._hello_payload = b""
        self._welcome_payload = b""
        self._peer = Peer("", "", "")

    def receive(self, frame: Frame) -> bytes | Peer:
        """Handle a client's handshake frame. Return the bytes to send back, or the peer once it is authenticated.

        Raises:
            HandshakeRefused: The client has another key or protocol version, or the actor is not served here.
            ProtocolViolation: The frame is malformed or of an unexpected kind.
        """
        return self._handle_proof(frame) if self._hello_payload else self._handle_hello(frame)

    def _handle_hello(self, frame: Frame) -> bytes:
        version = _parse_protocol_version(frame)
        if version != PROTOCOL:
            raise _build_handshake_refused_error(_describe_version_mismatch(PROTOCOL, version))
        if frame.kind != HANDSHAKE_HELLO:
            raise ProtocolViolation(f"handshake failed: expected HELLO, received frame kind {frame.kind}")
        hello = bytes(frame.payload)
        greeting = _decode_greeting(hello)
        self.expected_actor_name = greeting.expected_actor_name
        self.is_multiplexed = greeting.is_multiplexed
        identity = self._find_identity(self.expected_actor_name)
        if identity is None and self.expected_actor_name == self._identity.actor_name:
            raise _build_handshake_refused_error(ACTOR_STOPPED_REASON)
        if identity is None:
            raise _build_handshake_refused_error(f"the address now belongs to {self._identity.actor_name}")
        self._hello_payload = hello
        self._welcome_payload = _encode_greeting(identity)
        self._peer = greeting.to_peer()
        return _encode_handshake_frame(
            HANDSHAKE_WELCOME, self._compute_mac_for_sender_role(b"listener") + self._welcome_payload
        )

    def _handle_proof(self, frame: Frame) -> Peer:
        if frame.kind != HANDSHAKE_AUTH_PROOF or frame.request_number != _MAGIC_AND_PROTOCOL_VERSION:
            raise ProtocolViolation(f"handshake failed: expected PROOF, received frame kind {frame.kind}")
        if not hmac.compare_digest(bytes(frame.payload), self._compute_mac_for_sender_role(b"dialler")):
            raise HandshakeRefused(f"{self._peer.actor_name} failed authentication")
        return self._peer

    def _compute_mac_for_sender_role(self, role: bytes) -> bytes:
        return _compute_mac(self._identity.auth_key, role, self._hello_payload, self._welcome_payload)


def _build_handshake_refused_error(reason: str) -> HandshakeRefused:
    return HandshakeRefused(reason, _encode_handshake_frame(HANDSHAKE_REFUSAL, reason.encode()))


class TlsContexts(NamedTuple):
    """The TLS contexts for accepting and for dialling. Each side presents a certificate and verifies the other's."""

    server: ssl.SSLContext
    client: ssl.SSLContext


def tls_from_environment(environment: Mapping[str, str]) -> TlsContexts | None:
    """Build TLS contexts from Ray's environment variables. Return None unless RAY_USE_TLS is set to 1 or true.

    RAY_TLS_SERVER_CERT, RAY_TLS_SERVER_KEY and RAY_TLS_CA_CERT are paths of PEM files. As in Ray, a
    certificate must name the address at which its process listens. Raises KeyError for a missing variable,
    and OSError or ssl.SSLError for an unusable file.
    """
    if environment.get("RAY_USE_TLS", "0").lower() not in ("1", "true"):
        return None
    certificate = environment["RAY_TLS_SERVER_CERT"]
    key = environment["RAY_TLS_SERVER_KEY"]
    authority = environment["RAY_TLS_CA_CERT"]
    server = ssl.create_default_context(ssl.Purpose.CLIENT_AUTH, cafile=authority)
    client = ssl.create_default_context(ssl.Purpose.SERVER_AUTH, cafile=authority)
    server.verify_mode = ssl.CERT_REQUIRED
    for context in (server, client):
        context.minimum_version = ssl.TLSVersion.TLSv1_2
        # Python 3.13 sets this flag, which rejects the CA of Ray's TLS guide. Ray's own connections accept that CA.
        context.verify_flags &= ~ssl.VERIFY_X509_STRICT
        context.load_cert_chain(certificate, key)
    return TlsContexts(server, client)
