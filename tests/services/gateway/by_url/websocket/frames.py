"""Exchanges frames with a gateway through another WebSocket client."""

from contextlib import suppress

from websockets.exceptions import ConnectionClosed

from raylite.protocol import websocket as w


def messages(socket):
    with suppress(ConnectionClosed):
        while True:
            yield from w.decode_gateway_messages(socket.recv(30))


def exchange(socket, one):
    socket.send(w.encode([one]))
    return next(messages(socket))
