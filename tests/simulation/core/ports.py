"""What a simulated actor needs of the system around it."""

from __future__ import annotations

from typing import TYPE_CHECKING, Protocol

from raylite.actors.core.sending import ReplicationFlowLimits
from raylite.actors.core.takeover import LogChosenAtTakeover
from raylite.protocol.bookmark import Bookmark

if TYPE_CHECKING:
    from tests.simulation.core.checkers import Checkers
    from tests.simulation.core.cold import Cold
    from tests.simulation.core.cores import Cores
    from tests.simulation.core.followers import FollowerProcess
    from tests.simulation.core.network import Network
    from tests.simulation.core.primaries import Primary
    from tests.simulation.core.world import Process, World


class Surroundings(Protocol):
    """The system around one actor."""

    world: World
    network: Network
    checkers: Checkers
    cores: Cores
    cold: Cold
    bounds: ReplicationFlowLimits
    database: str
    wall_clocks: bool
    on_demand: bool

    def follower(self, name: str) -> FollowerProcess:
        """The newest process of this follower, dead or alive."""
        ...

    def primary(self) -> Process | None:
        """The newest primary's process, dead or alive."""
        ...

    def report_primary_missing(self) -> None:
        """Somebody has missed the primary for two leases."""
        ...

    def adopted(self, primary: Primary, adopted: LogChosenAtTakeover) -> None:
        """A quorum has promised."""
        ...

    def proposed(self, primary: Primary) -> None:
        """A change of the members is about to be written."""
        ...

    def committed(self, primary: Primary) -> None:
        """A primary has committed something."""
        ...

    def opened(self, primary: Primary) -> None:
        """A primary has opened for queries."""
        ...

    def gone(self, process: Process) -> None:
        """A process ends by itself."""
        ...

    def rebuilt(self, published: Bookmark) -> None:
        """A replica was told that its published entry is not in the log."""
        ...
