"""A connection for a thread that waits for each answer itself: one question at a time, and no event loop on its way."""

from __future__ import annotations

import contextlib
import os
import socket

from raylite.actors.platform import machine
from raylite.actors.platform.machine import boottime, describe_cause
from raylite.actors.stream.codec import (
    HEADER,
    REPLY,
    REQUEST,
    Frame,
    Frames,
    Violation,
    append_payload,
    decode_payload,
)
from raylite.actors.stream.hello import Dialling, Endpoint, Identity, Tls
from raylite.actors.stream.server import Distance, end_when_silent
from raylite.policies import limits
from raylite.policies.errors import LimitExceeded, NoReply, Unreachable
from raylite.policies.query import Answer, Failure, Query

_READ_BYTES = 1 << 16


class BlockingConnection:
    """Authenticated, to one actor. After an error it is closed: an answer that comes late must be nobody's."""

    def __init__(
        self,
        identity: Identity,
        endpoint: Endpoint,
        tls: Tls | None,
        distance: Distance | None,
        seconds: float,
    ) -> None:
        """Dials within `seconds`; raises as `connect`."""
        self._actor, self._process, self._number = endpoint.actor, os.getpid(), 0
        self._delay = distance(identity.region, endpoint.region) if distance else 0.0
        self._frames = Frames(limits.HELLO_BYTES)
        self._deadline = boottime() + seconds
        try:
            beside = machine.here.dial_beside(endpoint.host, endpoint.port) if tls is None else None
            self._socket = beside or socket.create_connection((endpoint.host, endpoint.port), seconds)
            self._socket.settimeout(seconds)
        except OSError as error:
            raise Unreachable(str(endpoint), f"could not connect: {describe_cause(error)}") from error
        with contextlib.ExitStack() as undo:
            undo.callback(self.close)
            try:
                end_when_silent(self._socket)
                if beside is None:
                    self._socket.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
                if tls is not None:
                    self._socket = tls.client.wrap_socket(self._socket, server_hostname=endpoint.host)
                dialling = Dialling(identity, endpoint)
                self._socket.sendall(dialling.hello())
                _, proof = dialling.take(self._next())
                self._socket.sendall(proof)
            except (OSError, Violation) as error:
                raise Unreachable(str(endpoint), f"could not connect: {describe_cause(error)}") from error
            undo.pop_all()
        self._frames.limit = limits.FRAME_BYTES

    def ask(self, query: Query, seconds: float) -> Answer | Failure:
        """The answer within `seconds`; raises `NoReply` if there is none, and what `append_payload` raises."""
        if os.getpid() != self._process:
            raise Unreachable(
                self._actor, "the connection cannot be used, because it was opened before this process forked"
            )
        self._number += 1
        self._deadline = boottime() + seconds
        with contextlib.ExitStack() as undo:
            undo.callback(self.close)
            request = bytearray()
            size = append_payload(request, REQUEST, self._number, query)
            if size + HEADER.size > limits.FRAME_BYTES:
                raise LimitExceeded("the encoded request", size, limits.FRAME_BYTES - HEADER.size, "bytes")
            if self._delay:
                machine.here.sleep(self._delay)
            try:
                self._socket.settimeout(seconds)
                self._socket.sendall(request)
                frame = self._next()
                answer = decode_payload(frame.payload)
                if (frame.kind, frame.number) != (REPLY, self._number) or not isinstance(
                    answer, Answer | Failure
                ):
                    raise Violation(
                        f"expected the response to the query, received a frame of kind {frame.kind}"
                    )
            except (OSError, Violation) as error:
                raise NoReply(
                    self._actor, f"no reply to the query arrived ({describe_cause(error)})"
                ) from error
            undo.pop_all()
        return answer

    def close(self) -> None:
        """Ends it; again does nothing."""
        self._socket.close()

    def _next(self) -> Frame:
        """The next frame, by the deadline."""
        while (frame := self._frames.next()) is None:
            self._socket.settimeout(max(0.001, self._deadline - boottime()))
            data = self._socket.recv(_READ_BYTES)
            if not data:
                raise ConnectionError("the peer closed the connection")
            self._frames.feed(data)
        return frame
