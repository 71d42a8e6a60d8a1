"""Takes, verifies, expires and restores backups (docs/internals/formats.md). A command runs this code, not an actor."""
