"""The region campaign: a region or a node fails, every database serves, and the system then returns to normal.

A seed draws a topology, some databases and one fault. `world.py` has the checks.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections import Counter
from collections.abc import Awaitable, Callable, Sequence
from random import Random

from tests.simulation.system import node_faults, world
from tests.simulation.system.network import ONE_WAY_SECONDS
from tests.simulation.system.ray_model import RaySystem, Topology
from tests.simulation.system.run import Report
from tests.simulation.system.sleep import sleep_often
from tests.simulation.system.system import REGIONS
from tests.simulation.system.world import Tenant, World

from raylite.protocol import limits
from raylite.protocol.errors import Error
from raylite.protocol.system import REGISTRY_ACTOR_NAME, STANDBY_ACTOR_NAME

PROBATION = "a flapping node gets no primaries"
SPREADS = "a returned node gets primaries"

REGION_LOSS_SECONDS = 10.0
"""Time within which a database must serve after the loss of a region."""
NODE_FAULT_SECONDS = 45.0
"""The same after a fault of a node that still responds."""
SPREADING_SECONDS = 120.0
NODE_COUNTS = {(2, 2, 1): 8, (3, 2, 1): 4, (2, 2, 2): 2, (3, 2, 2): 3, (3, 1, 1): 1}
"""The numbers of storage nodes in the three regions, with weights. The last cannot survive the loss of each region."""


# Faults of a region


async def lose_region(
    one: World, region: str, *, power: bool, seconds: float, stops_head: bool = False
) -> None:
    """Take a region's power or cut it off, for at least `seconds`. Its program keeps trying."""
    system, names = one.system, one.system.in_region(region)
    machines = [name for name in names if name in system.nodes]
    has_head = not stops_head and system.head.region != region
    system.note(
        f"{region} {'loses power' if power else 'is cut off'}, and the head is {'up' if has_head else 'lost'}"
    )
    excused = [tenant for tenant in one.tenants if not tenant.created.survives.regions]
    one.promise(REGION_LOSS_SECONDS, names, has_head=has_head, excused=excused)
    system.set_head_down(stops_head)
    system.cut_off(names)
    for name in machines if power else ():
        system.power_off(name)
    if system.topology.bucket_region != region:
        system.bucket.unreachable_from.update(machines)
    await one.expect_service(seconds)
    system.note(f"{region} returns")
    system.bucket.unreachable_from.clear()
    system.set_head_down(False)
    for name in machines if power else ():
        system.power_on(name)
    system.heal()


async def _lose_any_region(one: World, chance: Random, *, power: bool) -> None:
    likely = one.region_of(REGISTRY_ACTOR_NAME), one.system.head.region
    region = chance.choice((*REGIONS, *likely))
    if chance.random() < 0.3:  # the outage outlasts raylite's patience, so Ray's nodes are removed
        limits.SILENT_NODE_SECONDS = 10.0
    if chance.random() < 0.5:
        home = chance.choice([other for other in REGIONS if other != region])
        one.system.loop.call_later(6.0, one.create_soon, Tenant("late", home, users=()))
    await lose_region(
        one, region, power=power, seconds=chance.uniform(12, 30), stops_head=chance.random() < 0.2
    )


async def region_loses_power(one: World, chance: Random) -> None:
    await _lose_any_region(one, chance, power=True)


async def region_is_cut_off(one: World, chance: Random) -> None:
    await _lose_any_region(one, chance, power=False)


# Faults of a node


def _choose_victim(one: World, chance: Random, tenants: Sequence[Tenant] = ()) -> tuple[Tenant, str]:
    """Return a hosted database and its node. Prefer a node without the registry and the standby, and no replica."""
    special = one.node_of(REGISTRY_ACTOR_NAME), one.node_of(STANDBY_ACTOR_NAME)
    hosted = [tenant for tenant in tenants or one.tenants if tenant.users and tenant.placement == "auto"]
    chance.shuffle(hosted)
    tenant = min(hosted, key=lambda it: (one.node_of(it.primary) in special, it.replication != "disabled"))
    one.system.note(f"the fault hits {tenant.name} on {one.node_of(tenant.primary)}")
    return tenant, one.node_of(tenant.primary)


def _start_work(one: World, tenant: Tenant, work: Callable[[], Awaitable[object]]) -> None:
    async def run() -> None:
        with contextlib.suppress(Error):
            await work()

    one.programs[tenant.home].start(run())


async def host_dies_at_each_start(one: World, chance: Random) -> None:
    _, node = _choose_victim(one, chance)
    one.promise(NODE_FAULT_SECONDS, [node])
    with node_faults.dying_hosts(one.system, node):
        await one.expect_service(10)


async def host_crashes_without_the_head(one: World, chance: Random) -> None:
    tenant, node = _choose_victim(one, chance)
    one.promise(NODE_FAULT_SECONDS, [node], has_head=False)
    one.system.set_head_down(True)
    await asyncio.sleep(3)
    one.system.kill(tenant.primary)
    await one.expect_service(10)
    one.system.set_head_down(False)


async def reads_fail(one: World, chance: Random) -> None:
    _, node = _choose_victim(one, chance)
    one.promise(NODE_FAULT_SECONDS, [node])
    with node_faults.failing_reads(node):
        await one.expect_service(10)


async def disk_hangs(one: World, chance: Random) -> None:
    _, node = _choose_victim(one, chance)
    one.promise(NODE_FAULT_SECONDS, [node])
    with node_faults.hung_disk(one.system, node):
        await one.expect_service(25)


async def disk_hangs_during_a_script(one: World, chance: Random) -> None:
    tenant, node = _choose_victim(one, chance)
    script = "CREATE TABLE u (n); INSERT INTO u VALUES (1)"
    with node_faults.hung_disk(one.system, node):
        _start_work(one, tenant, lambda: tenant.handles[tenant.home].exec(script, timeout=600))
        await asyncio.sleep(0.5)
        one.promise(NODE_FAULT_SECONDS, [node])
        await one.expect_service()


async def quorum_is_lost_during_a_read_of_the_past(one: World, chance: Random) -> None:
    system, (tenant, node) = one.system, _choose_victim(one, chance)
    database = tenant.handles[tenant.home]

    async def open_past():
        return await database.at((await database.span()).newest)

    past = await one.programs[tenant.home].start(open_past())
    await one.use(tenant, tenant.home)
    with node_faults.stalled_bucket(system, [node]):
        _start_work(one, tenant, lambda: past.prepare("SELECT n FROM t").raw(timeout=300))
        await asyncio.sleep(0.5)
        one.promise(NODE_FAULT_SECONDS, [node], has_head=node != system.head.name)
        kept = node, one.node_of(REGISTRY_ACTOR_NAME)
        system.network.cut([node], [name for name in system.nodes if name not in kept])
        await one.expect_service()
        system.heal()


async def download_stalls(one: World, chance: Random) -> None:
    """A node loses power, and the bucket stalls for the nearest other node."""
    system, (tenant, node) = one.system, _choose_victim(one, chance)
    others = [other for other in system.storage_nodes if other.name != node]
    chance.shuffle(others)
    nearest = min(others, key=lambda other: ONE_WAY_SECONDS.get((tenant.home, other.region), 0.0)).name
    system.note(f"the bucket stalls for {nearest}")
    one.promise(NODE_FAULT_SECONDS, [node], has_head=node != system.head.name)
    with node_faults.stalled_bucket(system, [nearest]):
        system.power_off(node)
        await one.expect_service()
    system.power_on(node)


def crowd(topology: Topology) -> list[Tenant]:
    """Return enough hosted databases for a region of several nodes that they are spread over those."""
    sizes = Counter(region for region, _ in topology.storage)
    size, region = min((size, region) for region, size in sizes.items() if size > 1)
    return [Tenant(f"crowd-{n}", region, replication="disabled", users=[region]) for n in range(3 * size + 1)]


def _crowd_of(one: World) -> list[Tenant]:
    return [tenant for tenant in one.tenants if tenant.name.startswith("crowd-")]


async def node_flaps(one: World, chance: Random) -> None:
    _, node = _choose_victim(one, chance, _crowd_of(one))
    await flap(one, node)


async def flap(one: World, node: str, seconds: float = 4.0) -> None:
    """Cut a node off for a few seconds, about twice a minute."""
    system = one.system
    one.promise(NODE_FAULT_SECONDS, [node])
    counts = []
    for _ in range(3):
        system.cut_off([node])
        await asyncio.sleep(seconds)
        system.heal()
        await asyncio.sleep(31)
        counts.append(sum(tenant in _crowd_of(one) for tenant in one.tenants_on(node)))
    if counts[-1]:
        one.fail(PROBATION, f"the primaries on {node} 31 s after each cut: {counts}")


async def archive_is_damaged(one: World, chance: Random) -> None:
    """A node restarts. One of its databases can open nowhere else, and the others must return nevertheless."""
    system, (damaged, node) = one.system, _choose_victim(one, chance, _crowd_of(one))
    one.promise(NODE_FAULT_SECONDS, [node], has_head=node != system.head.name, excused=[damaged])
    with node_faults.damaged_archive(system, damaged.created.database_id):
        system.power_off(node)
        await one.expect_service(10)
        system.power_on(node)
        deadline = system.loop.now + SPREADING_SECONDS
        while not [tenant for tenant in one.tenants_on(node) if tenant.users and tenant is not damaged]:
            if system.loop.now >= deadline:
                one.fail(SPREADS, f"{node} has none {SPREADING_SECONDS:g} s after its return")
                break
            await asyncio.sleep(1)


FAULTS = {
    region_loses_power: 8,
    region_is_cut_off: 7,
    host_dies_at_each_start: 1,
    host_crashes_without_the_head: 1,
    reads_fail: 1,
    disk_hangs: 1,
    disk_hangs_during_a_script: 1,
    quorum_is_lost_during_a_read_of_the_past: 1,
    download_stalls: 1,
    node_flaps: 1,
    archive_is_damaged: 1,
}
"""The faults, with the number of seeds that have each in any run of 24."""


# The campaign


def fault_of(seed: int) -> Callable[[World, Random], Awaitable[None]]:
    faults = [fault for fault, share in FAULTS.items() for _ in range(share)]
    return faults[7 * seed % len(faults)]  # neighbouring seeds have different faults


def draw_topology(seed: int) -> Topology:
    chance = Random(f"topology {seed}")
    (counts,) = chance.choices([*NODE_COUNTS], [*NODE_COUNTS.values()])
    has_zones = chance.random() < 0.5
    storage = [
        (region, f"zone-{number}" if has_zones and count == counts[0] else "")
        for region, count in zip(chance.sample(REGIONS, len(REGIONS)), counts, strict=True)
        for number in range(count)
    ]
    chance.shuffle(storage)
    return Topology(storage, chance.choice(REGIONS), chance.random() < 0.5, chance.choice(REGIONS))


def options(seed: int) -> dict[str, object]:
    """Return the options of `play` for a seed."""
    return world.options(draw_topology(seed))


def _draw_tenants(chance: Random) -> list[Tenant]:
    """Each region is the home of a hosted and of a hibernating database."""
    replications = chance.sample(("auto", "disabled", chance.choice(REGIONS)), len(REGIONS))
    tenants = [
        Tenant(f"hosted-{home}", home, "auto", one) for home, one in zip(REGIONS, replications, strict=True)
    ]
    for home in REGIONS:
        placement = "dedicated" if chance.random() < 0.2 else "auto"
        tenants.append(Tenant(f"asleep-{home}", home, placement, users=()))
    first, second = chance.sample(REGIONS, 2)
    tenants.append(Tenant("dedicated", first, "dedicated"))
    if chance.random() < 0.5:
        tenants.append(Tenant("isolated", second, "isolated", chance.choice(("auto", "disabled"))))
    return tenants


async def lose_and_return(system: RaySystem) -> Report:
    """Run the campaign with the system's seed."""
    chance, fault, one = Random(f"regions {system.seed}"), fault_of(system.seed), World(system)
    name = fault.__name__.replace("_", " ")
    system.note(f"{name}; the head is {system.head.name}; {system.topology}")
    needs_crowd = fault in (node_flaps, archive_is_damaged)
    sleeps = sleep_often(system)
    await one.populate(_draw_tenants(chance) + (crowd(system.topology) if needs_crowd else []))
    await fault(one, chance)
    await one.expect_convergence()
    system.note(f"the longest pause was {one.longest_pause:.1f} s")
    one.finish()
    steps = (
        sleeps
        + ["bare head"] * system.topology.is_head_bare
        + ["zones"] * any(zone for _, zone in system.topology.storage)
    )
    ledgers = [tenant.ledger for tenant in one.tenants]
    outcomes = (
        sum(len(getattr(it, told)) for it in ledgers) for told in ("acknowledged", "refused", "unknown")
    )
    return Report(steps, [name], *outcomes, 0)
