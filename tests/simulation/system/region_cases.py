"""Runs a scripted case in a world of several regions."""

from tests.simulation.system import world
from tests.simulation.system.helpers import played
from tests.simulation.system.ray_model import Topology
from tests.simulation.system.world import Tenant, World

TWO_TWO_ONE = Topology(
    [(one, "") for one in ("enam", "enam", "weur", "weur", "apac")], "enam", is_head_bare=True
)


def run(case, tenants, *checks, topology=TWO_TWO_ONE, seed=1, **options):
    """Run `case` in a world with these databases. Fail if one of `checks` has failed."""

    async def scenario(system):
        one = World(system)
        await one.populate(tenants)
        await case(one)
        one.finish(*checks)

    played(scenario, seed, **world.options(topology) | options)


def hosted(*homes):
    return [Tenant(f"hosted-{number}", home, replication="disabled") for number, home in enumerate(homes)]
