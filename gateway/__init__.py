"""The HTTP server: D1's protocols and libSQL's, as a Ray actor or inside any ASGI server."""

from raylite.protocol.errors.extras import require_server

require_server("serving the HTTP API")
