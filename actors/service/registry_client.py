"""Re-exports `Registrar`."""

from raylite.actors.ports.actors import Registrar

__all__ = ["Registrar"]
