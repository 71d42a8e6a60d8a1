"""`manage.py sqlflush`."""

from django.core.management.commands import sqlflush

from raylite.django.tenants.management.commands._template import SchemaCommand


class Command(SchemaCommand, sqlflush.Command):
    """Lists the template's tables, unless there is a tenant."""
