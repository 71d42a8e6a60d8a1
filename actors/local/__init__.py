"""The cluster of `raylite.local()`: every actor in one process, without Ray."""

from raylite.protocol.errors.extras import require_server

require_server("`raylite.local()`")
