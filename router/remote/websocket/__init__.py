"""The WebSockets on which a client by URL sends its queries (docs/internals/websocket.md)."""
