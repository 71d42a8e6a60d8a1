"""The module from which Django imports the application's configuration."""

from django.apps import AppConfig

from raylite.integrations.django_tenants.caches import separate_caches
from raylite.integrations.django_tenants.checks import check_settings
from raylite.integrations.django_tenants.commit_hooks import bind_commit_hooks
from raylite.integrations.django_tenants.databases import APP
from raylite.integrations.django_tenants.deferred import bind_streams
from raylite.integrations.django_tenants.orm import bind_orm


class TenantsConfig(AppConfig):
    """An application without models.

    It has the commands, checks the settings, and binds Django's caches, commit hooks, streams and ORM to tenants.
    """

    name = APP
    label = "raylite_tenants"

    def ready(self) -> None:
        separate_caches()
        check_settings()
        bind_commit_hooks()
        bind_streams()
        bind_orm()
