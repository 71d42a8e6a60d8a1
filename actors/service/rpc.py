"""Re-exports `ports.rpc`."""

from raylite.actors.ports.rpc import NOT_RUNNING, Call, is_not_running, remote

__all__ = ["NOT_RUNNING", "Call", "is_not_running", "remote"]
