"""Ray Serve on raylite; users import it as `raylite.serve` (docs/guides/ray.md)."""
