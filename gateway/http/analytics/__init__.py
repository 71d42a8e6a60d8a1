"""D1's GraphQL analytics, served from the stored usage (docs/guides/usage.md)."""
