"""The change feed: reads changes and snapshots."""
