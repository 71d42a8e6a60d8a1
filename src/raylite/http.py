"""Host the D1-compatible HTTP API in your own ASGI server, with your own access control if you need it."""

from raylite.policies.tokens import Scope
from raylite.router.gateway.hosted import own_application as application
from raylite.router.http.ports import Authorizer, Leave

__all__ = ["Authorizer", "Leave", "Scope", "application"]
