"""Re-exports for importers that have not moved to the new modules yet."""

from raylite.actors.core.catch_up import Fetch as Fetch  # noqa: PLC0414
from raylite.actors.core.catch_up import Forward as Forward  # noqa: PLC0414
from raylite.actors.core.catch_up import Rebase as Rebase  # noqa: PLC0414
from raylite.actors.core.progress import peer_of as peer_of  # noqa: PLC0414
from raylite.actors.core.sending import Ship as Ship  # noqa: PLC0414
from raylite.actors.core.window import Window as Window  # noqa: PLC0414
