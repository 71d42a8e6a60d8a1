"""Serves the queries of raylite's own client on a WebSocket (docs/internals/websocket.md)."""
