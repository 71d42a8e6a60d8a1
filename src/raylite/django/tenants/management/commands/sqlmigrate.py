"""`manage.py sqlmigrate`."""

from django.core.management.commands import sqlmigrate

from raylite.django.tenants.management.commands._template import SchemaCommand


class Command(SchemaCommand, sqlmigrate.Command):
    """Reads the template's schema, unless there is a tenant."""
