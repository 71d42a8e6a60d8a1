"""Ray Serve integration, which users import as `raylite.serve` (docs/guides/ray.md)."""

from raylite.protocol.errors.extras import require_server

require_server("`raylite.serve`")
