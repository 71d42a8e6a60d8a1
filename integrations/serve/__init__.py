"""Ray Serve integration, which users import as `raylite.serve` (docs/guides/ray.md)."""
