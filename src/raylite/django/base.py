"""The module from which Django imports the backend's `DatabaseWrapper`."""

from raylite.integrations.dbapi.django_backend import DatabaseWrapper

__all__ = ["DatabaseWrapper"]
