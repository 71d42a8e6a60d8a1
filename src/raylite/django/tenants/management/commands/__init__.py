"""The commands of `manage.py` for tenants."""
