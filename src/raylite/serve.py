"""A durable task queue for Ray Serve's asynchronous inference (docs/guides/ray.md)."""

from raylite.integrations.serve.task_queue import TaskQueue

__all__ = ["TaskQueue"]
