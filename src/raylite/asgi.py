"""Middleware for an ASGI application, such as FastAPI, that runs in several regions."""

from raylite.integrations.web.replay import ReplayMiddleware

__all__ = ["ReplayMiddleware"]
