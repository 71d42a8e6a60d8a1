"""The module from which Django imports the application's configuration."""

from django.apps import AppConfig
from django.core import checks

from raylite.integrations.django_tenants.caches import separate_caches
from raylite.integrations.django_tenants.checks import (
    check_caches,
    check_middleware,
    check_sessions,
    check_threads,
)
from raylite.integrations.django_tenants.commit_hooks import bind_commit_hooks
from raylite.integrations.django_tenants.databases import APP


class TenantsConfig(AppConfig):
    """An application without models.

    It has the commands and the checks, and makes Django's caches and commit hooks follow the tenant.
    """

    name = APP
    label = "raylite_tenants"

    def ready(self) -> None:
        checks.register(check_caches, checks.Tags.caches)
        for check in (check_sessions, check_middleware, check_threads):
            checks.register(check, checks.Tags.security)
        separate_caches()
        bind_commit_hooks()
