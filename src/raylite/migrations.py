"""Apply the files of `raylite migrations` from Python, for example when an application starts or creates a tenant."""

from raylite.integrations.migrations.api import apply, apply_async, pending, pending_async

__all__ = ["apply", "apply_async", "pending", "pending_async"]
