"""Ray Serve integration, which users import as `raylite.serve` (docs/guides/ray.md)."""

from raylite.protocol.errors.extras import require_extra, require_server

require_server("`raylite.serve`")
require_extra("`raylite.serve`", "serve", "mmh3")  # the only package of its own in every supported Ray
