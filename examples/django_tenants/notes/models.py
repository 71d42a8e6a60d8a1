"""The models, which need no column for the tenant."""

from django.db import models


class Note(models.Model):
    """A line of text."""

    body = models.TextField()
