"""Host the D1-compatible HTTP API in your own ASGI server, with your own access control if you need it."""

from raylite.gateway.hosted import own_application as application
from raylite.gateway.http.ports import Authorizer, Leave
from raylite.protocol.tokens import Scope

__all__ = ["Authorizer", "Leave", "Scope", "application"]
