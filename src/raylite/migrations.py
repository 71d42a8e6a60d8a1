"""Apply the files of `raylite migrations` from Python, for example when an application starts or creates a tenant."""

from raylite.integrations.migrations.api import (
    apply,
    apply_alembic,
    apply_all,
    apply_all_async,
    apply_async,
    pending,
    pending_async,
)
from raylite.integrations.migrations.report import MigrationFailure, MigrationReport

__all__ = [
    "MigrationFailure",
    "MigrationReport",
    "apply",
    "apply_alembic",
    "apply_all",
    "apply_all_async",
    "apply_async",
    "pending",
    "pending_async",
]
