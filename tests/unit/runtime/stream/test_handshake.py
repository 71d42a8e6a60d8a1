"""The hello: both sides prove the key to each other, for this connection and these two actors only."""

from __future__ import annotations

import hmac
import struct
from dataclasses import replace

import msgspec
import pytest
from hypothesis import given
from hypothesis import strategies as st

from raylite.protocol import limits
from raylite.protocol.errors import Error, Unauthorized, Unreachable
from raylite.protocol.versions import PROTOCOL
from raylite.runtime.stream.codec import (
    HANDSHAKE_AUTH_PROOF,
    HANDSHAKE_WELCOME,
    Frame,
    FrameParser,
    ProtocolViolation,
)
from raylite.runtime.stream.handshake import (
    ClientHandshake,
    Endpoint,
    HandshakeRefused,
    Identity,
    Peer,
    ServerHandshake,
    derive_auth_key,
    hkdf,
)

KEY = derive_auth_key(b"token", "system")
DIALLER = Identity("primary:shop", "weur", KEY, "p1")
LISTENER = Identity("follower:1", "enam", KEY, "p2")
ENDPOINT = Endpoint("127.0.0.1", 4000, "follower:1", "enam")


def frame(data: bytes) -> Frame:
    frames = FrameParser(limits.MAX_HANDSHAKE_FRAME_BYTES)
    frames.feed(data)
    found = frames.next_frame()
    assert found is not None
    assert frames.next_frame() is None
    return found


def answer(listening: ServerHandshake, data: bytes) -> bytes:
    result = listening.receive(frame(data))
    assert isinstance(result, bytes)
    return result


def test_both_sides_learn_who_the_other_is() -> None:
    dialling, listening = ClientHandshake(DIALLER, ENDPOINT), ServerHandshake(LISTENER)
    peer, proof = dialling.receive(frame(answer(listening, dialling.encode_hello())))
    assert peer == Peer("follower:1", "enam", "p2")
    assert listening.receive(frame(proof)) == Peer("primary:shop", "weur", "p1")


def test_a_listener_with_another_key_is_unauthorized() -> None:
    dialling = ClientHandshake(DIALLER, ENDPOINT)
    listening = ServerHandshake(replace(LISTENER, auth_key=derive_auth_key(b"token", "another system")))
    with pytest.raises(Unauthorized):
        dialling.receive(frame(answer(listening, dialling.encode_hello())))


def mac(key: bytes, side: bytes, hello: Frame, welcome: bytes) -> bytes:
    """The mac as docs describe it, by hand."""
    sizes = struct.pack(">QII", hello.request_number, len(hello.payload), len(welcome))
    return hmac.digest(key, b"raylite " + side + sizes + bytes(hello.payload) + welcome, "sha256")


@pytest.mark.parametrize(
    ("key", "side", "accepted"),
    [
        (KEY, b"dialler", True),
        (KEY, b"listener", False),
        (derive_auth_key(b"guess", "system"), b"dialler", False),
    ],
    ids=["the dialler's own", "the listener's", "another key's"],
)
def test_only_the_diallers_own_mac_under_the_key_is_a_proof(
    key: bytes, side: bytes, *, accepted: bool
) -> None:
    hello, listening = frame(ClientHandshake(DIALLER, ENDPOINT).encode_hello()), ServerHandshake(LISTENER)
    welcome = listening.receive(hello)
    assert isinstance(welcome, bytes)
    proof = mac(key, side, hello, bytes(frame(welcome).payload[32:]))
    forged = Frame(HANDSHAKE_AUTH_PROOF, hello.request_number, memoryview(proof))
    if accepted:
        assert listening.receive(forged) == Peer("primary:shop", "weur", "p1")
    else:
        with pytest.raises(HandshakeRefused, match="failed authentication"):
            listening.receive(forged)


def test_a_recorded_hello_and_proof_are_refused_the_second_time() -> None:
    dialling, listening = ClientHandshake(DIALLER, ENDPOINT), ServerHandshake(LISTENER)
    hello = dialling.encode_hello()
    _, proof = dialling.receive(frame(answer(listening, hello)))
    again = ServerHandshake(LISTENER)
    answer(again, hello)
    with pytest.raises(HandshakeRefused):
        again.receive(frame(proof))


def test_a_recorded_welcome_is_refused_the_second_time() -> None:
    dialling, listening = ClientHandshake(DIALLER, ENDPOINT), ServerHandshake(LISTENER)
    welcome = answer(listening, dialling.encode_hello())
    with pytest.raises(Unauthorized):
        ClientHandshake(DIALLER, ENDPOINT).receive(frame(welcome))


def test_the_listeners_own_mac_sent_back_proves_nothing() -> None:
    dialling, listening = ClientHandshake(DIALLER, ENDPOINT), ServerHandshake(LISTENER)
    welcome = frame(answer(listening, dialling.encode_hello()))
    with pytest.raises(HandshakeRefused):
        listening.receive(Frame(HANDSHAKE_AUTH_PROOF, welcome.request_number, welcome.payload[:32]))


def test_a_hello_sent_back_to_its_sender_is_refused() -> None:
    with pytest.raises(HandshakeRefused, match="the address now belongs to"):
        ServerHandshake(DIALLER).receive(frame(ClientHandshake(DIALLER, ENDPOINT).encode_hello()))


def test_a_dialler_is_turned_away_where_another_actor_lives_now() -> None:
    dialling, listening = (
        ClientHandshake(DIALLER, ENDPOINT),
        ServerHandshake(replace(LISTENER, actor_name="follower:2")),
    )
    with pytest.raises(HandshakeRefused) as refused:
        listening.receive(frame(dialling.encode_hello()))
    with pytest.raises(Unreachable, match="the address now belongs to follower:2"):
        dialling.receive(frame(refused.value.refusal_frame_to_send))


def test_a_dialler_refuses_a_listener_of_another_name_that_holds_the_key() -> None:
    dialling = ClientHandshake(DIALLER, ENDPOINT)
    hello = frame(dialling.encode_hello())
    welcome = msgspec.msgpack.encode(("follower:2", "enam", "p2", bytes(32)))
    payload = mac(KEY, b"listener", hello, welcome) + welcome
    with pytest.raises(Unreachable, match="the address now belongs to follower:2"):
        dialling.receive(Frame(HANDSHAKE_WELCOME, hello.request_number, memoryview(payload)))


def replace_actor(actor: str) -> Endpoint:
    return Endpoint(ENDPOINT.host, ENDPOINT.port, actor, ENDPOINT.region)


def with_version(data: bytes, version: int) -> bytes:
    return data[:12] + bytes([version]) + data[13:]


def test_another_version_is_refused_by_either_side_with_words() -> None:
    dialling = ClientHandshake(DIALLER, ENDPOINT)
    with pytest.raises(HandshakeRefused) as refused:
        ServerHandshake(LISTENER).receive(frame(with_version(dialling.encode_hello(), PROTOCOL + 1)))
    with pytest.raises(Unreachable, match="version"):
        dialling.receive(frame(refused.value.refusal_frame_to_send))
    welcome = answer(ServerHandshake(LISTENER), dialling.encode_hello())
    with pytest.raises(Unreachable, match="version"):
        dialling.receive(frame(with_version(welcome, PROTOCOL + 1)))


def test_a_change_of_any_byte_of_the_handshake_is_noticed() -> None:
    dialling = ClientHandshake(DIALLER, ENDPOINT)
    hello = dialling.encode_hello()
    for at in range(4, len(hello)):
        changed = hello[:at] + bytes([hello[at] ^ 1]) + hello[at + 1 :]
        with pytest.raises((Error, HandshakeRefused, ProtocolViolation)):
            dialling.receive(frame(answer(ServerHandshake(LISTENER), changed)))


def test_a_change_of_any_byte_of_the_welcome_or_proof_is_noticed() -> None:
    dialling, listening = ClientHandshake(DIALLER, ENDPOINT), ServerHandshake(LISTENER)
    welcome = answer(listening, dialling.encode_hello())
    for at in range(4, len(welcome)):
        with pytest.raises((Error, ProtocolViolation)):
            dialling.receive(frame(welcome[:at] + bytes([welcome[at] ^ 1]) + welcome[at + 1 :]))
    _, proof = dialling.receive(frame(welcome))
    for at in range(4, len(proof)):
        with pytest.raises((HandshakeRefused, ProtocolViolation)):
            listening.receive(frame(proof[:at] + bytes([proof[at] ^ 1]) + proof[at + 1 :]))


@given(st.integers(0, 255), st.integers(0, 2**64 - 1), st.binary(max_size=200))
def test_garbage_is_never_accepted(kind: int, number: int, payload: bytes) -> None:
    for version in (number, frame(ClientHandshake(DIALLER, ENDPOINT).encode_hello()).request_number):
        garbage = Frame(kind, version, memoryview(payload))
        with pytest.raises((HandshakeRefused, ProtocolViolation)):
            ServerHandshake(LISTENER).receive(garbage)
        with pytest.raises((Error, ProtocolViolation)):
            ClientHandshake(DIALLER, ENDPOINT).receive(garbage)
        listening = ServerHandshake(LISTENER)
        answer(listening, ClientHandshake(DIALLER, ENDPOINT).encode_hello())
        with pytest.raises((HandshakeRefused, ProtocolViolation)):
            listening.receive(garbage)


def test_a_welcome_before_its_time_is_a_violation() -> None:
    dialling, listening = ClientHandshake(DIALLER, ENDPOINT), ServerHandshake(LISTENER)
    welcome = frame(answer(listening, dialling.encode_hello()))
    assert welcome.kind == HANDSHAKE_WELCOME
    with pytest.raises(ProtocolViolation):
        ServerHandshake(LISTENER).receive(welcome)


def test_keys_differ_by_token_and_by_system() -> None:
    keys = {derive_auth_key(token, system) for token in (b"a", b"b") for system in ("s", "t")}
    assert len(keys) == 4
    assert all(len(key) == 32 for key in keys)


def test_hkdf_gives_the_bytes_of_the_rfcs_first_case() -> None:
    """RFC 5869, appendix A.1: its first 32 bytes."""
    found = hkdf(b"\x0b" * 22, bytes(range(13)), bytes(range(0xF0, 0xFA)))
    assert found.hex() == "3cb25f25faacd57a90434f64d0362f2a2d2d0a90cf1a5a4c5db02d56ecc4c5bf"


def test_an_identity_does_not_show_its_key() -> None:
    assert KEY.hex() not in repr(LISTENER)
    assert repr(KEY) not in repr(LISTENER)
    assert Identity("a", "r", KEY).process_id != Identity("a", "r", KEY).process_id


def test_hellos_with_the_longest_names_fit_their_limit() -> None:
    name = "replica:" + "é" * limits.NAME_CHARACTERS + ":" + "r" * limits.NAME_CHARACTERS
    dialling = ClientHandshake(replace(DIALLER, actor_name=name), replace_actor(name))
    listening = ServerHandshake(replace(LISTENER, actor_name=name))
    welcome = answer(listening, dialling.encode_hello())
    assert dialling.receive(frame(welcome))[0].actor_name == name
