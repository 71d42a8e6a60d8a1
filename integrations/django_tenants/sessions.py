"""A session cookie for each tenant."""

from __future__ import annotations

from typing import Any

from django.conf import settings
from django.contrib.sessions.middleware import SessionMiddleware
from django.http import HttpRequest

from raylite.integrations.django_tenants.current import current_tenant


class TenantSessionMiddleware(SessionMiddleware):
    """Replaces Django's `SessionMiddleware` if tenants share cookies, for example because the path names the tenant.

    The cookie is then `sessionid-TENANT`, so that a visit to one tenant does not log the user out of another. Without
    that cookie, the tenant looks up the plain one, which `force_login` sets.
    """

    def process_request(self, request: HttpRequest) -> None:
        """Load the session that the tenant's cookie names."""
        if (name := _cookie_name()) in request.COOKIES:
            request.COOKIES[settings.SESSION_COOKIE_NAME] = request.COOKIES[name]
        super().process_request(request)

    def process_response(self, request: HttpRequest, response: Any) -> Any:
        """Set or delete the tenant's cookie in the place of the plain one."""
        response = super().process_response(request, response)
        if (cookie := response.cookies.pop(settings.SESSION_COOKIE_NAME, None)) is not None:
            cookie.set(name := _cookie_name(), cookie.value, cookie.coded_value)
            response.cookies[name] = cookie
        return response


def _cookie_name() -> str:
    name = current_tenant()
    return settings.SESSION_COOKIE_NAME if name is None else f"{settings.SESSION_COOKIE_NAME}-{name}"
