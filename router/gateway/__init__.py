"""The gateway, which connects the HTTP API to a running cluster, as a Ray actor or inside another ASGI server."""
