"""Settings for development."""

import os

from django.http import HttpRequest


def subdomain(request: HttpRequest) -> str:
    """Return `acme` for `acme.example.com`."""
    return request.get_host().split(".")[0].lower()


RAYLITE_TENANT = subdomain
DATABASES = {
    "default": {"ENGINE": "raylite.django.tenants", "NAME": os.environ["RAYLITE_URL"] + "/db/tenant-*"},
}
INSTALLED_APPS = ["raylite.django.tenants", "notes"]
MIDDLEWARE = ["raylite.django.tenants.TenantMiddleware"]
CACHES = {
    "default": {
        "BACKEND": "django.core.cache.backends.locmem.LocMemCache",
        "KEY_FUNCTION": "raylite.django.tenants.cache_key",
    },
}

ALLOWED_HOSTS = [".localhost"]
DEFAULT_AUTO_FIELD = "django.db.models.BigAutoField"
ROOT_URLCONF = "notes.urls"
SECRET_KEY = "only for development"
