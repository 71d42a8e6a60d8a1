"""The module from which Django imports the backend's `DatabaseWrapper`."""

from raylite.integrations.django_tenants.backend import DatabaseWrapper

__all__ = ["DatabaseWrapper"]
