"""Carry a bookmark from one SQLAlchemy connection to another, for example in a cookie."""

from raylite.integrations.dbapi.sqlalchemy_dialect import get_bookmark

__all__ = ["get_bookmark"]
