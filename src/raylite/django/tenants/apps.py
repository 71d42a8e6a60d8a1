"""The module from which Django imports the application's configuration."""

from django.apps import AppConfig
from django.core import checks

from raylite.integrations.django_tenants.caches import check_caches, separate_model_caches
from raylite.integrations.django_tenants.databases import APP


class TenantsConfig(AppConfig):
    """An application without models. It has the commands, and keeps the tenants' caches apart."""

    name = APP
    label = "raylite_tenants"

    def ready(self) -> None:
        checks.register(check_caches, checks.Tags.caches)
        separate_model_caches()
