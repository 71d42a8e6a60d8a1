"""One run of everything: programs use a system, things go wrong, then nothing does, and all must be well."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Coroutine, Mapping
from functools import partial
from itertools import count
from random import Random
from typing import Any

import msgspec
from tests.simulation.system.callers import Callers
from tests.simulation.system.consumer import Consumer
from tests.simulation.system.faults import HARMLESS, OF_HOSTS, WAKING, Faults
from tests.simulation.system.residency import Resident, wander
from tests.simulation.system.sleep import sleep_often
from tests.simulation.system.system import Driver, System
from tests.simulation.system.watcher import Watcher
from tests.simulation.system.workload import (
    Ledger,
    Traveller,
    Violation,
    check,
    check_tenant,
    come_and_go,
    move,
    replace_followers,
    use_sessions,
    visit_tenants,
)

from raylite.actors.primary import startup
from raylite.actors.scheduler import connection_budget, resources
from raylite.policies.placement import hosts
from raylite.protocol import limits
from raylite.protocol.errors import Error
from raylite.protocol.replication import messages as m
from raylite.protocol.system import primary_actor_name

WRITES = 75
"""Or reads instead, now and then; a batch has two."""
FAULTS = 10
HEAL_SECONDS = 90.0
"""So long after the last fault all is well again."""
SHARE = 0.45
"""Of the runs have each kind of step, and each kind of fault: fewer at a time meet more often in the same way."""
SELDOM = 0.1
"""Of the runs have harmless faults alone, and no query fails; of as many disks wear out in the end."""
WEAR_SECONDS = 30.0
STEPS = ("rests", "travels", "comes and goes", "replaces followers", "two databases")
HOSTED = 0.5
"""The share of runs in which databases start in hosts."""
HOST_STEPS = ("moves", "full hosts")
EVENTS_A_SECOND = 20_000
"""More is an exchange without end."""
EXPECTED = ("Unreachable", "StorageFull", "StorageFailed")
"""What may end a process: all others are defects."""


class Report(msgspec.Struct):
    """What a run had. acknowledged, refused, unknown: writes of its sessions, by what these were told.

    changes: how many changes the consumer of the feed has checked.
    """

    steps: list[str]
    faults: list[str]
    acknowledged: int
    refused: int
    unknown: int
    changes: int


async def everything(system: System, hosted_share: float = HOSTED) -> Report:  # noqa: PLR0912
    """The run of the system's seed; raises what is wrong."""
    chance = Random(f"plan {system.seed}")
    faults = Faults(system, Random(f"faults {system.seed}"))
    steps = [step for step in STEPS if chance.random() < SHARE]
    calm, worn = (Random(f"{what} {system.seed}").random() < SELDOM for what in ("calm", "worn"))
    rests = "rests" in steps
    may_be = [one for one in HARMLESS if not (rests and one in WAKING)] if calm else faults.kinds
    kinds = [kind for kind in may_be if chance.random() < SHARE]
    if "change of members cut" in kinds and "replaces followers" not in steps:
        steps.append("replaces followers")  # there is no change to be cut without one
    hosting = Random(f"hosts {system.seed}")
    if hosting.random() < hosted_share:
        steps += ["hosts", *(step for step in HOST_STEPS if not calm and hosting.random() < SHARE)]
        kinds += [kind for kind in OF_HOSTS if not calm and hosting.random() < SHARE]
        if calm:  # a replica's host may also run a primary
            kinds = [kind for kind in kinds if kind != "replica killed"]
        small = {"hosts_per_node": 1, "host_capacity": 4} if "full hosts" in steps else {}
        if hosting.random() < SHARE:
            steps.append("closed files")
            resources.HEAP_TO_IDLE_CONNECTIONS_RATIO, connection_budget.MIN_IDLE_SECONDS = 1 << 40, 0.1
        hosts.GUESTS_PER_OPEN_GUEST = hosting.choice((1, 2))  # so that a few tenants fill a host
        hosts.MAX_GUESTS_PER_HOST = hosting.choice((6, hosts.MAX_GUESTS_PER_HOST))
        steps += sleep_often(system)
        config = msgspec.structs.replace(system.settings.config, placement="shared", **small)
        system.settings = msgspec.structs.replace(system.settings, config=config)
    batches = Random(f"batches {system.seed}").random() < SHARE
    steps += ["follower batches"] * batches
    startup.are_followers_equally_near = lambda settings: batches  # each seed has its own process
    if (clocks := Random(f"clocks {system.seed}")).random() < SHARE:
        steps.append("clock drift")
        # No clock may jump back. Leases tolerate rates that differ by a tenth.
        system.loop.clock_rates = {name: clocks.uniform(1.0, 1.09) for name in system.nodes}
    if rests:
        system.settings = msgspec.structs.replace(system.settings, hibernate_seconds=3.0)
    # A database that wakes after several followers restarted waits for the absent ones. No kinds means kills.
    kills_followers = "follower killed" in kinds or not kinds
    takeover_seconds = limits.RESTART_WAIT_SECONDS if rests and kills_followers else 0.0
    ledgers = [Ledger("shop")] + [Ledger("stock")] * ("two databases" in steps)
    tenants = [Ledger(f"tenant-{number}") for number in range(8)] if "full hosts" in steps else []
    numbers = count(1)
    callers = Callers(system, "shop", calm=calm)
    watcher = Watcher(system, ledgers[0], calm=calm)
    consumer = Consumer(system, ledgers[0], rests=rests)

    resident = Resident(system)
    async with asyncio.TaskGroup() as group:

        def use(who: str, region: str, work: Callable[[Driver], Coroutine[Any, Any, None]]) -> None:
            place = Random(f"{who} {system.seed}")
            there = [name for name, node in system.nodes.items() if node.region == region]
            driver = system.driver(who, region, place.choice([*there, ""]))
            group.create_task(_ended(driver.start(work(driver))))

        for ledger in ledgers:
            mine = [next(numbers) for _ in range(WRITES // len(ledgers))]
            chosen, rest = Random(f"{ledger.name} {system.seed}"), 8.0 if rests else 0.5
            use(
                f"user of {ledger.name}",
                "weur",
                partial(
                    use_sessions,
                    ledger=ledger,
                    numbers=iter(mine),
                    chance=chosen,
                    rest=rest,
                    calm=calm,
                    takeover_seconds=takeover_seconds,
                    kills_replicas="replica killed" in kinds,
                ),
            )
        if "travels" in steps:
            use(
                "traveller",
                "enam",
                lambda driver: Traveller(
                    driver, "past", Random(f"past {system.seed}"), faults.damaged_databases
                ).run(12),
            )
        if "comes and goes" in steps:
            use(
                "guest",
                "apac",
                lambda driver: come_and_go(driver, "short", Random(f"short {system.seed}"), 3),
            )
        if "replaces followers" in steps:
            names = [site.follower for site in system.sites]
            operator = Random(f"operator {system.seed}")
            use("operator", "enam", lambda driver: replace_followers(driver, "shop", names, operator, 2))
        if "moves" in steps:
            use("mover", "enam", lambda driver: move(driver, "shop", Random(f"mover {system.seed}"), 4))
        if system.is_resident:
            limits.MIN_BYTES_TO_REWIND_LIVE_COPY = 0
            use("resident", "enam", resident.run)
            if not calm and Random(f"wanders {system.seed}").random() < SHARE:
                steps.append("changes region")
                use(
                    "wanderer",
                    "enam",
                    lambda driver: wander(driver, "shop", Random(f"wanderer {system.seed}")),
                )
        if tenants:
            visitor = Random(f"tenants {system.seed}")
            use("visitor", "weur", lambda driver: visit_tenants(driver, tenants, visitor, 16))
        group.create_task(consumer.written())
        if callers.is_on:
            steps.append("calls")
            group.create_task(callers.run())
        group.create_task(faults.run(kinds, FAULTS))

    faults.end()
    await _until_well(system, ledgers)
    if system.is_resident:
        await resident.finish(2 * HEAL_SECONDS)
    await consumer.finish()
    await watcher.finish()
    await callers.check()
    await _check_tenants(system, tenants)
    if worn:
        await _wear_out(system)
        await _until_well(system, ledgers)
    _check_quiet(system, faults.happened)
    return Report(
        steps,
        sorted(faults.happened),
        sum(len(one.acknowledged) for one in ledgers),
        sum(len(one.refused) for one in ledgers),
        sum(len(one.unknown) for one in ledgers),
        consumer.checked,
    )


async def _wear_out(system: System) -> None:
    """Three disks are lost, one after the other, with time to heal: more than may be at once."""
    await asyncio.sleep(WEAR_SECONDS)
    for node in Random(f"worn {system.seed}").sample(list(system.nodes), 3):
        system.note(f"disk of {node} worn out")
        system.lose_disk(node)
        await asyncio.sleep(WEAR_SECONDS)


async def _ended(work: Awaitable[None]) -> None:
    await work


async def _until_well(system: System, ledgers: list[Ledger]) -> None:
    """Raises what is still wrong when all should be well again."""
    driver, wrong = system.driver("inspector", "enam"), "a database does not answer"
    try:
        async with asyncio.timeout(HEAL_SECONDS):
            for ledger in ledgers:
                await driver.start(_checked(driver, ledger))
                while wrong := await driver.start(_half_done(system, driver, ledger.name)):
                    await asyncio.sleep(1.0)
    except TimeoutError:
        raise Violation(f"{HEAL_SECONDS:g} s after the last fault: {wrong}") from None


async def _check_tenants(system: System, tenants: list[Ledger]) -> None:
    driver = system.driver("auditor", "weur")
    try:
        async with asyncio.timeout(HEAL_SECONDS):
            for ledger in tenants:
                await driver.start(check_tenant(driver, ledger))
    except TimeoutError:
        raise Violation(f"{HEAL_SECONDS:g} s after the last fault: a tenant does not respond") from None


async def _checked(driver: Driver, ledger: Ledger) -> None:
    while True:
        try:
            await check(driver, ledger)
        except Error:
            await asyncio.sleep(1.0)
        else:
            return


async def _half_done(system: System, driver: Driver, name: str) -> str:
    """What was begun in this database and has not ended, "" for nothing."""
    try:
        await (await driver.connect(name)).prepare("SELECT 1").run()  # it may rest
    except Error as error:
        return str(error)
    service = system.service(primary_actor_name(name))
    replicator = service.replicator if service is not None else None
    if replicator is None or replicator.state_machine.leader is None:
        return f"{name} is not open"
    core = replicator.state_machine
    if core.leader.conflicting_follower_commits:
        raise Violation(
            f"{name} reports data loss, but no disk was restored: {core.leader.conflicting_follower_commits}"
        )
    if core.members.incoming:
        return f"{name} has two sets of members"
    for member in core.members.current:
        try:
            held = await system.told(driver.peers, member.follower, m.LogStatusRequest(core.database_id))
        except Error as error:
            return str(error)
        if not isinstance(held, m.LogStatusReply) or held.incarnation != member.incarnation:
            return f"{member.follower} does not hold {name}: {held}"
        if held.last_entry_position.sequence < core.leader.commit_position.sequence:
            return f"{member.follower} is behind in {name}"
    return ""


def _check_quiet(system: System, faults: Mapping[str, int]) -> None:
    """Raises `Violation` for what no answer shows: processes that fell over, logs that were given up, endless talk."""
    expected = (*EXPECTED, "Corrupt") if faults["copy damaged"] else EXPECTED
    odd = [one for one in system.crashes if one.split(": ")[1] not in expected]
    if odd:
        raise Violation(f"crashes: {odd[:3]}")
    for name, actor in system.actors.items():
        if (
            name.startswith("follower:")
            and actor.service is not None
            and not faults["journal damaged"]
            and actor.service._log_store
            and actor.service._log_store.corrupt_database_ids
        ):
            raise Violation(f"{name} gave up {actor.service._log_store.corrupt_database_ids} on a sound disk")
    rate = system.loop.events / (system.loop.now - 1000)
    if rate > EVENTS_A_SECOND:
        raise Violation(f"{rate:.0f} events a second")
