"""The campaign that leaves faults in place: three nodes stay healthy and connected, and every database must serve.

A seed first plays one passing fault, which must do no needless harm. It then breaks the other two nodes permanently.
"""

import asyncio
import contextlib
from collections import Counter
from itertools import count, product
from random import Random

from tests.simulation.system.checker import checker
from tests.simulation.system.helpers import until
from tests.simulation.system.run import Report
from tests.simulation.system.sleep import sleep_often

from raylite.protocol import limits
from raylite.protocol.config import Config
from raylite.protocol.errors import Error, Unreachable
from raylite.protocol.operations import CreateDatabase

OPTIONS = {"regions": ["enam"] * 5, "config": Config(placement="shared"), "rest_seconds": 3600.0}
SERVICE_SECONDS = 90.0
"""Time in which every database must serve. Ray lists a dead node for longer than that."""
OUTAGE = Unreachable("the bucket", "a simulated outage")
PERMANENT_FAULTS = ("power", "isolated", "cuts", "cuts", "read-only disk", "full disk", "no bucket")


def unexpected(crashes):
    """Return the crashes that no injected fault explains."""
    explained = "Unreachable", "StorageFull", "StorageFailed", "OSError", "Corrupt"
    return [one for one in crashes if one.split(": ")[1] not in explained]


class Campaign:
    def __init__(self, system):
        self.system, self.chance = system, Random(f"liveness {system.seed}")
        self.client = system.driver("client", "enam")
        self.databases, self.acknowledged, self.errors = [], {}, {}
        self.numbers, self.outcomes, self.faults = count(1), Counter(), set()
        self.core = []

    def node_of(self, name):
        found = self.system.find(name)
        return found[0].node.name if found else ""

    def others(self, *nodes):
        return [one for one in self.system.nodes if one not in nodes]

    def plain_nodes(self):
        return self.others(self.node_of("registry"), self.node_of("standby"))

    def primaries_on(self, *nodes):
        names = (f"primary:{one.name}" for one in self.databases)
        return {name: self._instance(name) for name in names if self.node_of(name) in nodes}

    def _instance(self, name):
        """Return an object that changes with each restart, but not with a sleep."""
        actor, service = self.system.find(name)
        return service if actor.name == name else actor.service.guest_supervisor._assigned_guests[name]

    async def ask(self, operation):
        return await self.client.peers.registry.perform(operation, limits.ACTOR_CALL_TIMEOUT_SECONDS)

    async def create(self, name, replication="disabled", placement="auto"):
        with contextlib.suppress(Error):  # `connect` tries again
            await self.ask(CreateDatabase(name, "enam", replication, placement))
        database = await self.client.connect(name)
        await self.retry(lambda: database.prepare("CREATE TABLE IF NOT EXISTS t (n, note)").run(timeout=5))
        self.acknowledged[name] = set()
        self.databases.append(database)
        await self.retry(lambda: self.write(database))
        return database

    async def retry(self, attempt, what="the last request"):
        self.errors[what] = "no response"
        while True:
            try:
                await attempt()
                self.errors.pop(what, None)
                return
            except Error as error:
                self.errors[what] = f"{type(error).__name__}: {error.summary}"
            await asyncio.sleep(1)

    async def write(self, database):
        number = next(self.numbers)
        try:
            await database.prepare("INSERT INTO t VALUES (?, 'balance=1000')").bind(number).run(timeout=8)
        except Error as error:
            self.outcomes["unknown" if error.may_have_applied else "refused"] += 1
            raise
        self.acknowledged[database.name].add(number)

    async def read(self, database):
        expected = set(self.acknowledged[database.name])
        found = [row[0] for row in await database.prepare("SELECT n FROM t").raw(timeout=8)]
        assert expected <= set(found), f"{database.name} lost a write"
        assert len(found) == len(set(found)), f"{database.name} applied a write twice"

    @contextlib.asynccontextmanager
    async def within(self, seconds, name):
        with checker(name, TimeoutError):
            try:
                async with asyncio.timeout(seconds):
                    yield
            except TimeoutError:
                raise TimeoutError(f"after {seconds:g} s: {self.errors}") from None

    async def expect_service(self, seconds, name, *, writes=True):
        async def use(database):
            if writes:
                await self.write(database)
            await self.read(database)

        async with self.within(seconds, name):
            await asyncio.gather(*(self.retry(lambda one=one: use(one), one.name) for one in self.databases))

    async def cut_briefly(self, some, others, seconds):
        self.system.note(f"{some} and {others} are separated for {seconds:.1f} s")
        self.system.network.cut(some, others)
        await asyncio.sleep(seconds)
        self.system.network.heal()

    async def fill_disk(self, node):
        """Also use up the journal file that the follower has reserved."""
        self.system.disks[node].capacity = 0
        with contextlib.suppress(Error):
            fill = self.databases[-1].prepare("INSERT INTO t VALUES (?, randomblob(150000))")
            await fill.bind(next(self.numbers)).run(timeout=1)

    @contextlib.contextmanager
    def bucket_outage(self):
        bucket = self.system.bucket
        bucket.is_hanging = self.chance.random() < 0.5
        bucket.error = None if bucket.is_hanging else OUTAGE
        self.system.note("the bucket hangs" if bucket.is_hanging else "the bucket fails")
        yield
        bucket.error, bucket.is_hanging = None, False

    # Passing faults

    async def registry_in_a_minority(self):
        majority = self.plain_nodes()
        before = self.primaries_on(*majority)
        self.system.network.cut(majority, self.others(*majority))
        await asyncio.sleep(self.chance.uniform(2.5, 4.5))
        for node in majority:  # connections resume one by one
            self.system.network.heal(node)
            await asyncio.sleep(1)
        await asyncio.sleep(1)
        with checker("working primaries stay"):
            assert before.items() <= self.primaries_on(*majority).items()

    async def one_link(self):
        node = self.chance.choice(self.plain_nodes())
        before = self.primaries_on(node)
        await self.cut_briefly([node], [self.node_of("registry")], self.chance.uniform(3, 10))
        with checker("working primaries stay"):
            assert before.items() <= self.primaries_on(node).items()

    async def any_two_groups(self):
        some = self.chance.sample(self.others(), self.chance.randint(1, 2))
        others = self.chance.sample(self.others(*some), self.chance.randint(1, 3))
        cutting = asyncio.create_task(self.cut_briefly(some, others, self.chance.uniform(1, 12)))
        await self.expect_service(SERVICE_SECONDS, "service after a cut")
        await cutting

    async def cut_without_the_bucket(self):
        node = self.chance.choice(self.plain_nodes())
        with self.bucket_outage():
            await self.cut_briefly([node], self.others(node), self.chance.uniform(2.5, 6))
            await asyncio.sleep(3)
            await self.expect_service(40, "databases return to their files")

    async def full_disk_without_the_bucket(self):
        disk = self.system.disks[node := self.chance.choice(self.plain_nodes())]
        with self.bucket_outage():
            capacity, disk.capacity = disk.capacity, 0
            await asyncio.sleep(8)
            await self.expect_service(5, "a primary waits for the download", writes=False)
        self.system.bucket.unreachable_from.update(self.others(node)[:3])
        async with self.within(SERVICE_SECONDS, "the next node is tried"):
            while self.primaries_on(node):
                await asyncio.sleep(1)
        self.system.bucket.unreachable_from.clear()
        disk.capacity = capacity
        await asyncio.sleep(12)

    async def creation_without_two_nodes(self):
        """Those two are the healthy ones afterwards, so the database has no quorum without them."""
        away = self.chance.sample(self.plain_nodes(), 2)
        self.core = [*away, self.chance.choice(self.others(*away))]
        self.system.note(f"{away} are away")
        self.system.network.cut(away, self.others(*away))
        await asyncio.sleep(4)
        async with self.within(SERVICE_SECONDS, "new databases serve"):
            await self.create("late")
        self.system.network.heal()

    async def damaged_replica(self):
        database, replica = self.databases[1], self.system.service("replica:db1:enam")
        (path,) = replica.data_subdirectory(replica.config.directory).glob("generation-*/database")
        with path.open("r+b") as file:
            file.seek(file.read().index(b"balance=1000"))
            file.write(b"balance=9000")
        self.system.power_off(node := self.node_of("primary:db1"))
        await self.expect_service(SERVICE_SECONDS, "service after a loss")
        await asyncio.sleep(8)
        damaged = await database.prepare("SELECT n FROM t WHERE note = 'balance=9000'").raw()
        with checker("damage is reported"):
            assert not damaged or "damaged file" in " ".join((await database.verify()).problems)
        self.system.power_on(node)
        await asyncio.sleep(8)

    PASSING_FAULTS = (
        registry_in_a_minority, one_link, any_two_groups, cut_without_the_bucket, full_disk_without_the_bucket,
        creation_without_two_nodes, damaged_replica,
    )  # fmt: skip

    # Permanent faults

    async def break_node(self, node, fault):
        system, links = self.system, ()
        if fault == "power":
            system.power_off(node)
        elif fault == "isolated":
            system.network.cut([node], self.others(node))
        elif fault == "cuts":
            others = self.chance.sample(self.others(node), self.chance.randint(1, 3))
            out, back = [*product([node], others)], [*product(others, [node])]
            system.network.cuts.update(links := self.chance.choice((out, back, out + back)))
        elif fault == "read-only disk":
            system.break_disk(node)
        elif fault == "full disk":
            await self.fill_disk(node)
        else:
            system.bucket.unreachable_from.add(node)
        system.note(f"permanent on {node}: {fault} {links or ''}")
        self.faults.add(fault)

    async def break_two_nodes(self):
        system, chance = self.system, self.chance
        core = self.core or chance.sample(self.others(), 3)
        roles = {name: self.node_of(name) for name in ("registry", "standby", "routing")}
        system.note(f"healthy: {core}; {roles}")
        standby = system.service("standby")
        has_standby = roles["standby"] in core and standby and await standby.is_ready()
        is_settled = all(one.up.is_set() for one in system.actors.values())
        if chance.random() < 0.4 and has_standby and is_settled:
            # A program that has not called a new registry needs the head to find it (docs/operations/head-node.md).
            system._handles.add((self.client.process, system.actors["registry"].process))
            system.note("permanent: the head is down")
            system.is_head_down = True
            self.faults.add("no head")
        for node in self.others(*core):
            for fault in chance.sample(PERMANENT_FAULTS, chance.choice((1, 1, 2))):
                await self.break_node(node, fault)
            await asyncio.sleep(chance.choice((0, 0, 1, 3, 10)))

    async def expect_hibernation(self, database):
        primary = f"primary:{database.name}"
        # The client stands in for the registry, which needs no head to call a host.
        self.system._handles |= {(self.client.process, called) for _, called in self.system._handles}

        async def quiesce():
            if not await self.client.peers.call(
                primary, "quiesce", database._executor.database_id, 0.5, False
            ):
                raise Unreachable(primary, "it stays awake")

        if self.node_of(primary) not in self.system.bucket.unreachable_from:  # it could not upload its log
            async with self.within(30, "idle databases hibernate"):
                await self.retry(quiesce)

    async def run(self):
        system = self.system
        limits.FOLLOWER_GONE_SECONDS, limits.DRILL_SECONDS = 600.0, 86_400.0
        limits.WAL_CHECKPOINT_BYTES, limits.WAL_PAUSE_BYTES = 4 << 20, 64 << 20
        limits.LOG_COMPACTION_DELAY_SECONDS = 6.0
        await until(lambda: sum(name.startswith("host:") for name in system.actors) == len(system.nodes))
        await asyncio.sleep(1.5)
        await self.create(
            "db0", self.chance.choice(("enam", "disabled")), self.chance.choice(("dedicated", "auto"))
        )
        for number in range(1, 7):
            await self.create(f"db{number}", "enam" if number == 1 else "disabled")
        # The followers compact their logs, so a new primary needs a file or the bucket.
        await asyncio.sleep(16)
        system.node_notice_seconds, system.start_seconds = 120.0, (1.0, 3.0)
        system.do_callers_replace_registry = True
        passing = self.PASSING_FAULTS[system.seed % len(self.PASSING_FAULTS)]
        system.note(passing.__name__)
        await passing(self)
        await self.break_two_nodes()
        await self.expect_service(SERVICE_SECONDS, "every database serves")
        async with self.within(SERVICE_SECONDS, "new databases serve"):
            new = await self.create("new")
        await asyncio.sleep(self.chance.choice((0, 5, 35)))
        await self.expect_service(SERVICE_SECONDS, "every database serves")
        await self.expect_hibernation(new)
        assert not unexpected(system.crashes), system.crashes
        written = sum(map(len, self.acknowledged.values()))
        step = passing.__name__.replace("_", " ")
        return Report(
            [step], sorted(self.faults), written, self.outcomes["refused"], self.outcomes["unknown"], 0
        )


async def lasting_faults(system):
    """Run the campaign with the system's seed."""
    campaign = Campaign(system)
    sleep_often(system)
    return await campaign.client.start(campaign.run())
