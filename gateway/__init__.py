"""The HTTP server: D1's protocols and libSQL's, as a Ray actor or inside any ASGI server."""
