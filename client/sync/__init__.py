"""The blocking client API. It runs the asyncio API on one background event loop of this process.

Any thread may call it. Ctrl-C ends the wait, but a write that was already sent may still take effect.
"""

from importlib import import_module
from typing import TYPE_CHECKING

from raylite.client.sync.past import Past
from raylite.client.sync.session import Session
from raylite.client.sync.statement import Statement
from raylite.client.sync.transaction import Transaction
from raylite.router.background import background

if TYPE_CHECKING:
    from raylite.client.sync.database import Database
else:

    def __getattr__(name: str) -> object:
        # `Database` imports the file formats. A function process needs only `Transaction`, and must start quickly.
        if name != "Database":
            raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
        return import_module(f"{__name__}.database").Database


__all__ = ["Database", "Past", "Session", "Statement", "Transaction", "background"]
