"""Runs raylite on a Ray cluster: starts its actors, and implements `runtime.ports` with Ray's actors, nodes and GCS."""

from raylite.protocol.errors.extras import require_server

require_server()
