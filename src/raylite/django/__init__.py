"""The Django database backend, selected with `"ENGINE": "raylite.django"` (docs/guides/django.md)."""
