"""The module from which Django imports the backend's `DatabaseWrapper`."""

from raylite.router.dbapi.django_backend import DatabaseWrapper

__all__ = ["DatabaseWrapper"]
