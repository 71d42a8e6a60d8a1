"""A database per tenant for Django. This package is both the `ENGINE` and the application (docs/guides/django.md)."""

from raylite.integrations.django_tenants.caches import cache_key
from raylite.integrations.django_tenants.current import current_tenant, template, tenant
from raylite.integrations.django_tenants.databases import (
    create_tenant,
    delete_tenant,
    list_tenants,
    temporary_tenant,
)
from raylite.integrations.django_tenants.middleware import TenantMiddleware
from raylite.integrations.django_tenants.migrating import check_migrations
from raylite.integrations.django_tenants.sessions import TenantSessionMiddleware
from raylite.integrations.django_tenants.visit import NoTenant

__all__ = [
    "NoTenant",
    "TenantMiddleware",
    "TenantSessionMiddleware",
    "cache_key",
    "check_migrations",
    "create_tenant",
    "current_tenant",
    "delete_tenant",
    "list_tenants",
    "template",
    "temporary_tenant",
    "tenant",
]
