"""Middleware for a Django application that runs in several regions (docs/guides/read-replication.md)."""

from raylite.integrations.web.django_middleware import (
    BookmarkMiddleware,
    ReadOnlyMiddleware,
    ReplayMiddleware,
    writes,
)

__all__ = ["BookmarkMiddleware", "ReadOnlyMiddleware", "ReplayMiddleware", "writes"]
