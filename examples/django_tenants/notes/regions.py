"""Settings for several regions, behind examples/production/application.conf. RAYLITE_URL is each region's own."""

from notes.settings import *  # noqa: F403
from notes.settings import DATABASES

DATABASES["default"] |= {"ATOMIC_REQUESTS": True, "OPTIONS": {"consistency": "first-unconstrained"}}
MIDDLEWARE = [
    "raylite.django.tenants.TenantMiddleware",
    "raylite.django.middleware.ReplayMiddleware",
    "raylite.django.middleware.ReadOnlyMiddleware",
]
