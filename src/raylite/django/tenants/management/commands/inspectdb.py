"""`manage.py inspectdb`."""

from django.core.management.commands import inspectdb

from raylite.django.tenants.management.commands._template import SchemaCommand


class Command(SchemaCommand, inspectdb.Command):
    """Inspects the template, unless there is a tenant."""
