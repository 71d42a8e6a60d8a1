"""`manage.py migrate`, which works on the template unless there is a tenant."""

from raylite.integrations.django_tenants.migrating import MigrateCommand as Command

__all__ = ["Command"]
