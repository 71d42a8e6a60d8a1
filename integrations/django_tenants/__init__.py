"""A database per tenant for Django. `raylite.django.tenants` is its public face (docs/guides/django.md)."""
