"""Temporary re-exports. Import these names from `ports` and `router`."""

from raylite.router.query.ports import Directory, Reply, Route, Transport
from raylite.router.query.router import Router

__all__ = ["Directory", "Reply", "Route", "Router", "Transport"]
