"""The client API for callers without an event loop. Everything runs on one background loop of this process.

Any thread may call it. Ctrl-C ends the wait, but a write that was already sent may still take effect.
"""

from raylite.router.client.background import background
from raylite.router.client.sync.database import Database
from raylite.router.client.sync.past import Past
from raylite.router.client.sync.session import Session
from raylite.router.client.sync.statement import Statement
from raylite.router.client.sync.transaction import Transaction

__all__ = ["Database", "Past", "Session", "Statement", "Transaction", "background"]
