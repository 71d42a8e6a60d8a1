"""Former names of what is now in `idle_timer`, `responses` and `metrics`."""

from raylite.actors.idle_timer import IdleTimer as Idleness
from raylite.actors.metrics import Metric
from raylite.actors.responses import Responder as Served

__all__ = ["Idleness", "Metric", "Served"]
