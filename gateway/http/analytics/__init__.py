"""D1's GraphQL analytics, served from the stored usage (docs/reference/usage.md)."""
