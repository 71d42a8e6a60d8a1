"""An assignment opens nothing: a tenant opens at its first query, or because cold storage may lack its writes."""

import asyncio
from collections import Counter

import pytest
from tests.simulation.system import room, world
from tests.simulation.system.checker import CheckFailed, checker
from tests.simulation.system.helpers import give_up, insert, played, rows, until
from tests.simulation.system.region_cases import TWO_TWO_ONE
from tests.simulation.system.regions import lose_region
from tests.simulation.system.system import REGISTRY_ID
from tests.simulation.system.workload import prepared
from tests.simulation.system.world import Tenant, World

from raylite.actors.backup.positions import read_positions
from raylite.actors.cluster.final_upload import UploadOutcome, upload_awake_databases
from raylite.actors.cold import names
from raylite.actors.host import guests, unopened
from raylite.actors.primary.primary import Primary
from raylite.actors.registry.catalogue.awake import primary_config
from raylite.actors.registry.catalogue.catalogue import Catalogue
from raylite.actors.registry.placement import host_supervisor
from raylite.actors.routing.routing import Routing
from raylite.protocol.bookmark import empty_log_bookmark
from raylite.protocol.errors import Error, Unreachable
from raylite.protocol.hosting import GUESTS_PER_MESSAGE
from raylite.protocol.operations import CreateDatabase, DeleteDatabase, SetLimits, UndeleteDatabase
from raylite.protocol.system import (
    REGISTRY_ACTOR_NAME,
    ROUTING_ACTOR_NAME,
    database_of_actor,
    primary_actor_name,
)
from raylite.runtime.ports.registry import GetOverview, LocateProcesses, LookUp, Wake

slow = pytest.mark.slow

SETTLE_SECONDS = 30.0
"""Time after which a write is uploaded and compacted."""


@pytest.fixture
def opens(monkeypatch):
    """The number of takeovers of each tenant of a fleet."""
    counts, begin_epoch = Counter(), Primary.begin_epoch

    def counting(self, adopted):
        counts.update([self.config.database] if self.config.database.startswith("fleet-") else [])
        begin_epoch(self, adopted)

    monkeypatch.setattr(Primary, "begin_epoch", counting)
    return counts


class Fleet:
    """Tenants in `enam` that have one row each, and that a program in `weur` uses only when a test says so."""

    def __init__(self, system):
        self.system, self.world, self.handles = system, World(system), {}
        self.program = self.world.programs["weur"]

    async def create(self, count, in_use=0):
        slots = asyncio.Semaphore(16)

        async def create(name):
            async with slots:
                await self.call(CreateDatabase(name, "enam", "disabled", "shared"))
                self.handles[name] = await prepared(self.program, name)
                await insert(self.handles[name], 0)

        used = [
            Tenant(f"used-{number}", "enam", replication="disabled", users=["weur"])
            for number in range(in_use)
        ]
        await self.world.populate(used)
        await asyncio.gather(*(self.program.start(create(f"fleet-{number}")) for number in range(count)))
        await asyncio.sleep(SETTLE_SECONDS)

    def call(self, operation):
        return self.program.start(self.program.peers.registry.perform(operation, seconds=90))

    def insert(self, name, number):
        return self.program.start(insert(self.handles[name], number))

    def rows(self, name):
        return self.program.start(rows(self.handles[name]))

    def host_of(self, name):
        return self.system.guests[primary_actor_name(name)][0]

    def count_in(self, region):
        hosts = (host for actor, (host, _) in self.system.guests.items() if "fleet-" in actor)
        return sum(host.node.region == region for host in hosts)

    async def restart_hosts(self):
        for host in sorted({self.host_of(name).name for name in self.handles}):
            self.system.kill(host)
        await until(lambda: self.count_in("enam") == len(self.handles), 60, pause=0.25)

    def archived_sequence(self, name):
        folder = names.log_folder(self.handles[name]._executor.database_id)
        return names.SegmentName.parse(
            self.system.bucket.objects.names(folder, "")[-1]
        ).last_position.sequence


def run(case, count, in_use=0, **options):
    async def scenario(system):
        system.loop.most_events += 2000 * count
        fleet = Fleet(system)
        await fleet.create(count, in_use)
        await case(fleet)
        fleet.world.finish(world.SERVES, world.CRASHES)

    played(scenario, **world.options(TWO_TWO_ONE) | {"rest_seconds": 0.0} | options)


def lose_home(opens, path, count, in_use):
    """Return the longest pause of the tenants in use, after checking that the others leave and return unopened."""

    async def case(fleet):
        opens.clear()
        await lose_region(fleet.world, "enam", power=True, seconds=20)
        path.write_text(str(fleet.world.longest_pause))  # the simulation runs in a child process
        assert fleet.count_in("weur") == count
        assert await fleet.rows("fleet-0") == [0]
        await until(lambda: fleet.count_in("enam"), world.CONVERGENCE_SECONDS, pause=0.25)
        await until(lambda: fleet.count_in("enam") == count, 15, pause=0.25)
        await asyncio.sleep(2 * unopened.UPLOAD_CHECK_SECONDS)
        await fleet.call(GetOverview())
        assert [*opens] == ["fleet-0"]
        assert await fleet.rows(f"fleet-{count - 1}") == [0]

    run(case, count, in_use)
    return float(path.read_text())


@pytest.mark.parametrize(
    ("count", "in_use"),
    [(10, 3), pytest.param(300, 30, marks=[pytest.mark.release, pytest.mark.timeout(3600)])],
)
@slow
def test_pause_after_a_lost_region_does_not_depend_on_the_unused_tenants(
    opens, tmp_path, monkeypatch, count, in_use
):
    monkeypatch.setattr(room, "RUN_SECONDS", room.RUN_SECONDS + 5 * count)
    few, many = (lose_home(opens, tmp_path / "pause", one, in_use) for one in (count, 10 * count))
    print(f"pauses: {few:.2f} s and {many:.2f} s")
    assert many <= 1.5 * few


@slow
def test_failover_commits_once_for_each_host(monkeypatch):
    commits, run_statement = [], Catalogue.run_statement

    async def counting(self, sql, *params):
        commits.extend([sql] if sql.startswith("UPDATE databases") and "hosts" in sql else [])
        return await run_statement(self, sql, *params)

    async def case(fleet):
        hosts = {fleet.host_of(name).name for name in fleet.handles}
        monkeypatch.setattr(Catalogue, "run_statement", counting)
        await lose_region(fleet.world, "enam", power=True, seconds=15)
        assert fleet.count_in("weur") == 12
        assert len(commits) == len(hosts)

    run(case, 12)


def count_registry_work(system):
    """Return a counter of the catalogue's commits, and of the calls by which the registry learns or changes places."""
    counts, run_statements, called = Counter(), Catalogue.run_statements, system._run_call
    methods = {"apply_guest_assignments", "release_dormant_guests", "confirm_primaries", "call_guest"}

    def counting_commits(self, *statements, **options):
        counts["commits"] += not statements[0].sql.startswith("SELECT")
        return run_statements(self, *statements, **options)

    def counting_calls(handle, method, arguments, reply):
        is_lookup = bool(arguments) and isinstance(arguments[-1], LookUp | Wake | LocateProcesses)
        counts["calls"] += is_lookup or (method in methods and handle.actor.name.startswith("host:"))
        return called(handle, method, arguments, reply)

    Catalogue.run_statements, system._run_call = counting_commits, counting_calls
    return counts


@pytest.mark.parametrize(
    "count", [40, pytest.param(10_000, marks=[pytest.mark.release, pytest.mark.timeout(3600)])]
)
@slow
def test_failover_and_return_cost_the_registry_a_few_commits_and_calls_for_each_batch(monkeypatch, count):
    monkeypatch.setattr(room, "RUN_SECONDS", 3600)
    batches = 2 + count // GUESTS_PER_MESSAGE

    async def case(fleet):
        counts = count_registry_work(fleet.system)
        await lose_region(fleet.world, "enam", power=True, seconds=20)
        assert fleet.count_in("weur") == count
        failover = counts.copy()
        await until(lambda: fleet.count_in("enam") == count, world.CONVERGENCE_SECONDS + 2 * batches, pause=1)
        print(
            f"{count} tenants: the failover took {dict(failover)}, and the return {dict(counts - failover)}"
        )
        for one in failover, counts - failover:
            assert 0 < one["commits"] <= 2 * batches
            assert 0 < one["calls"] <= 8 * batches

    run(case, count)


@slow
def test_new_registry_and_routing_actor_get_every_tenant_in_pages(monkeypatch):
    monkeypatch.setattr("raylite.protocol.routes.ROUTES_PER_MESSAGE", 2)
    for module in "awake", "databases":
        monkeypatch.setattr(f"raylite.actors.registry.catalogue.{module}.ENTRIES_PER_TURN", 2)
    pages, publish = [], Routing.publish

    def recording(self, table):
        pages.append(len(table.routes))
        return publish(self, table)

    async def case(fleet):
        system = fleet.system
        monkeypatch.setattr(Routing, "publish", recording)
        for name in REGISTRY_ACTOR_NAME, ROUTING_ACTOR_NAME:
            system.kill(name)
        await asyncio.sleep(SETTLE_SECONDS)
        assert (system.service(ROUTING_ACTOR_NAME)._routes.keys(), max(pages)) == (fleet.handles.keys(), 2)
        await lose_region(fleet.world, "enam", power=True, seconds=15)
        for name in fleet.handles:
            assert await fleet.rows(name) == [0]

    run(case, 7)


@slow
def test_drain_opens_no_unopened_tenant(opens):
    async def case(fleet):
        await fleet.restart_hosts()
        opens.clear()
        host = fleet.host_of("fleet-0")
        registry = fleet.system.service(REGISTRY_ACTOR_NAME)
        supervisor = registry._host_pool[host.name]
        supervisor.stuck_actors = ("primary:other",)
        fleet.system.bucket.error = Unreachable("the bucket", "it is away")
        await until(lambda: "it is away" in registry._placer.drain_problem(host.name))
        assert fleet.host_of("fleet-0") is host, "it stays with its file"
        supervisor.stuck_actors = ()
        await until(lambda: not registry._placer._leaving.pending)
        fleet.system.bucket.error = None
        await asyncio.sleep(2 * SETTLE_SECONDS)
        await fleet.restart_hosts()
        opens.clear()
        supervisor.stuck_actors = ("primary:other",)
        await until(lambda: not registry._awake.actors_assigned_to_host(host.name))
        await asyncio.sleep(1)
        left = fleet.system.service(host.name).guest_supervisor
        assert (len(left), fleet.count_in("enam"), opens) == (0, 6, {})
        assert await fleet.rows("fleet-0") == [0]

    run(case, 6)


@slow
def test_restarted_host_gets_its_list_in_pages_and_opens_nothing(opens, monkeypatch):
    monkeypatch.setattr(host_supervisor, "GUESTS_PER_MESSAGE", 2)

    async def case(fleet):
        await fleet.program.start(fleet.handles["fleet-1"].set_limits(read_only=True))
        opens.clear()
        await fleet.restart_hosts()
        await fleet.program.start(fleet.handles["fleet-2"].set_limits(read_only=True))
        positions = await fleet.program.start(read_positions(fleet.program.peers.call, REGISTRY_ID, ""))
        report = await final_upload(fleet, closing=False)
        assert (report.outcome, opens) == (UploadOutcome.COMPLETE, {})
        for name, handle in fleet.handles.items():
            assert positions[handle._executor.database_id].bookmark.sequence == fleet.archived_sequence(name)
        for name in "fleet-1", "fleet-2":
            with pytest.raises(Error, match="read-only"):
                await fleet.insert(name, 1)
        await fleet.insert("fleet-3", 1)
        assert sorted(opens) == ["fleet-1", "fleet-2", "fleet-3"]

    run(case, 10)


@slow
def test_unopened_tenants_hibernate_without_opening(opens):
    async def case(fleet):
        await fleet.restart_hosts()
        opens.clear()
        await until(lambda: not fleet.count_in("enam"), 120, pause=0.25)
        assert not opens
        assert await fleet.rows("fleet-0") == [0]

    run(case, 4, rest_seconds=60.0)


def final_upload(fleet, *, closing):
    return fleet.program.start(
        upload_awake_databases(fleet.program.peers.call, REGISTRY_ID, (), closing=closing)
    )


@slow
def test_stop_proves_the_uploads_of_unopened_tenants_in_batches(opens, monkeypatch):
    batches, find_uploaded = [], guests.HostedActorSupervisor.find_uploaded

    async def failing_at_first(self, names, quiesces):
        batches.append(names)
        if len(batches) == 1:
            raise Unreachable("the host", "it is busy")
        return await find_uploaded(self, names, quiesces)

    async def case(fleet):
        await fleet.restart_hosts()
        opens.clear()
        monkeypatch.setattr(guests.HostedActorSupervisor, "find_uploaded", failing_at_first)
        monkeypatch.setattr(guests.HostedActorSupervisor, "_call_unopened", None)  # no call for one tenant
        assert (await final_upload(fleet, closing=True)).outcome is UploadOutcome.COMPLETE
        assert not opens

    monkeypatch.setattr("raylite.actors.cluster.final_upload.GUESTS_PER_MESSAGE", 4)
    run(case, 20)


async def lose_host_before_the_upload(fleet):
    """Return the sequence number of a write that only the followers have."""
    archived = fleet.archived_sequence("fleet-0")
    await fleet.insert("fleet-0", 1)
    await fleet.restart_hosts()
    assert fleet.archived_sequence("fleet-0") == archived
    return archived + 1


async def upload_in_the_background(fleet):
    written = await lose_host_before_the_upload(fleet)
    await asyncio.sleep(SETTLE_SECONDS)
    with checker("uploaded"):
        assert fleet.archived_sequence("fleet-0") >= written


async def upload_at_the_stop(fleet):
    written = await lose_host_before_the_upload(fleet)
    assert (await final_upload(fleet, closing=True)).outcome is UploadOutcome.COMPLETE
    with checker("uploaded"):
        assert fleet.archived_sequence("fleet-0") >= written
    write = fleet.insert("fleet-1", 1)
    await asyncio.wait([write], timeout=5)
    assert not write.done() or write.exception(), "a write after the final upload"
    write.cancel()


async def upload_for_a_backup(fleet):
    written = await lose_host_before_the_upload(fleet)
    positions = await fleet.program.start(read_positions(fleet.program.peers.call, REGISTRY_ID, ""))
    position = positions[fleet.handles["fleet-0"]._executor.database_id].bookmark
    with checker("uploaded"):
        assert fleet.archived_sequence("fleet-0") >= position.sequence >= written


async def upload_for_a_deletion(fleet):
    await lose_host_before_the_upload(fleet)
    await fleet.call(DeleteDatabase(database="fleet-0"))
    await fleet.call(UndeleteDatabase(database="fleet-0"))
    fleet.handles["fleet-0"] = await fleet.program.start(fleet.program.connect("fleet-0"))
    assert await fleet.rows("fleet-0") == [0, 1]


async def never(*_):
    pass


@slow
def test_tenant_with_writes_that_are_not_uploaded_opens_in_the_background(opens, monkeypatch):
    async def case(fleet):
        opens.clear()
        await upload_in_the_background(fleet)
        assert opens == {"fleet-0": 1}

    run(case, 4)
    monkeypatch.setattr(unopened.UploadCheck, "run", never)
    with pytest.raises(CheckFailed, match="uploaded"):
        run(upload_in_the_background, 4)


@pytest.mark.parametrize("case", [upload_at_the_stop, upload_for_a_backup, upload_for_a_deletion])
@slow
def test_unopened_does_not_mean_uploaded(case, monkeypatch):
    monkeypatch.setattr(unopened.UploadCheck, "run", never)
    run(case, 2)


@pytest.mark.parametrize("case", [upload_at_the_stop, upload_for_a_backup])
@slow
def test_host_that_trusts_an_unopened_tenant_is_detected(case, monkeypatch):
    async def trust(_host, candidates):
        return {one: empty_log_bookmark(one.config.database_id) for one in candidates}

    monkeypatch.setattr(unopened.UploadCheck, "run", never)
    monkeypatch.setattr(guests, "read_uploaded_positions", trust)
    with pytest.raises(CheckFailed, match="uploaded"):
        run(case, 2)


@slow
def test_lost_follower_of_an_unopened_tenant_is_refilled():
    async def case(fleet):
        await fleet.restart_hosts()
        entry = await fleet.call(LookUp("fleet-0"))
        member = entry.members.current[-1]
        give_up(fleet.system, member.follower, entry.database_id)
        logs = fleet.system.actors[member.follower].service._log_store._logs
        await until(
            lambda: (
                logs[entry.database_id].commit_position.sequence > 2
                and not logs[entry.database_id].is_discarded_as_corrupt
            ),
            300,
            pause=0.25,
        )

    run(case, 2)


def keep_an_outdated_assignment(opens):
    """A host misses that its unopened tenant has left, and then finds the tenant's log uncompacted."""

    async def case(fleet):
        await fleet.restart_hosts()
        old = fleet.host_of("fleet-0")
        assigned = old.service.guest_supervisor
        assigned._unassign_guests = lambda *_: None
        registry = fleet.system.service(REGISTRY_ACTOR_NAME)
        source = registry._host_pool[old.name]
        target = next(one for one in registry._host_pool.host_names if one != old.name and ":enam:" in one)

        async def choose_host(_entry):
            return target

        move = registry._placer._mover.move_together(source, ["fleet-0"], choose_host)
        assert await fleet.system.run_in(
            fleet.system.actors[REGISTRY_ACTOR_NAME], asyncio.ensure_future, move
        )
        opens.clear()
        fleet.handles["fleet-0"] = await fleet.program.start(fleet.program.connect("fleet-0"))
        for number in range(1, int(2 * unopened.UPLOAD_CHECK_SECONDS)):
            await fleet.insert("fleet-0", number)
            await asyncio.sleep(1)
        with checker("current assignment"):
            assert (opens, [*assigned.unopened]) == ({"fleet-0": 1}, ["primary:fleet-0"])

    run(case, 1)


@slow
def test_takeover_needs_a_current_assignment(opens, monkeypatch):
    def confirm_all(self, actor):
        return primary_config(self._supervision.find_awake_database(database_of_actor(actor)))

    keep_an_outdated_assignment(opens)
    monkeypatch.setattr(host_supervisor.HostSupervisor, "_find_assigned_primary", confirm_all)
    with pytest.raises(CheckFailed, match="current assignment"):
        keep_an_outdated_assignment(opens)


def test_planned_batch_leaves_an_unopened_tenant_that_is_not_uploaded(monkeypatch):
    async def case(fleet):
        await lose_host_before_the_upload(fleet)
        registry, old = fleet.system.service(REGISTRY_ACTOR_NAME), fleet.host_of("fleet-0").name
        target = next(one for one in registry._host_pool.host_names if one != old and ":enam:" in one)

        async def choose_host(_entry):
            return target

        move = registry._placer._mover.move_together(registry._host_pool[old], ["fleet-0"], choose_host)
        moved = await fleet.system.run_in(
            fleet.system.actors[REGISTRY_ACTOR_NAME], asyncio.ensure_future, move
        )
        with checker("stays"):
            assert not moved

    async def trust(_host, candidates):
        return {*candidates}

    monkeypatch.setattr(unopened.UploadCheck, "run", never)
    run(case, 1)
    monkeypatch.setattr(guests, "read_uploaded_positions", trust)
    with pytest.raises(CheckFailed, match="stays"):
        run(case, 1)


class Stranded:
    """A tenant that has moved in a batch, while its old primary and one client still reach the followers."""

    def __init__(self, system):
        self.system = system
        self.admin, self.app = system.driver("admin", "enam"), system.driver("app", "enam")

    def call(self, operation):
        return self.admin.start(self.admin.peers.registry.perform(operation, seconds=90))

    async def create(self, *, is_lost, misses_limits):
        system, handles = self.system, {}
        for name in (f"fleet-{number}" for number in range(4)):
            await self.call(CreateDatabase(name, "enam", "disabled", "shared"))
            handles[name] = await self.app.start(prepared(self.app, name))
            await self.app.start(insert(handles[name], 0))
        await asyncio.sleep(40)
        registry = system.actors[REGISTRY_ACTOR_NAME].node.name
        hosts = {name: system.guests[primary_actor_name(name)][0] for name in handles}
        self.name, old = next(one for one in hosts.items() if one[1].node.name != registry)
        self.handle, side = handles[self.name], [old.node.name, "app"]
        if misses_limits:
            await self._miss_limits(old.name)
        if is_lost:
            system.cut_off(side)
            await asyncio.sleep(15)
            system.heal()
        others = {registry, system.actors[ROUTING_ACTOR_NAME].node.name} - {old.node.name}
        system.network.cut(side, sorted(others))
        await asyncio.sleep(10 if is_lost else 45)
        new = system.service((await self.call(LookUp(self.name))).primary_process)
        assert new.name != old.name
        self.new_guests = new.guest_supervisor
        assert primary_actor_name(self.name) in self.new_guests.unopened

    async def _miss_limits(self, host):
        """The calls fail at once. One that waited would hold the tenant's lock, which keeps it out of the batch."""
        reconciler = self.system.service(REGISTRY_ACTOR_NAME)._reconciler
        send = reconciler._send_limits

        async def send_elsewhere(entry):
            if (entry.name, entry.primary_process) == (self.name, host):
                raise Unreachable(host, "it is cut off")
            await send(entry)

        reconciler._send_limits = send_elsewhere
        with pytest.raises(Unreachable):
            await self.call(SetLimits({"read_only": True}, database=self.name))

    async def connect(self):
        return await self.admin.start(self.admin.connect(self.name))

    async def check_fenced(self):
        for request in (rows(self.handle), insert(self.handle, 1)):
            task = self.app.start(request)
            await asyncio.wait([task], timeout=10)
            with checker("fenced"):
                assert not task.done() or task.exception(), "the old primary has served a query"
            task.cancel()


async def limit(tenant):
    await tenant.app.start(rows(tenant.handle))  # the old primary regains its lease
    await tenant.admin.start((await tenant.connect()).set_limits(read_only=True))


async def limit_during_the_takeover(tenant):
    await tenant.app.start(rows(tenant.handle))
    guest = tenant.new_guests.unopened[primary_actor_name(tenant.name)]
    query = tenant.admin.start(rows(await tenant.connect()))
    while guest.primary_or_replica is None:
        await asyncio.sleep(0.01)
    await tenant.admin.start((await tenant.connect()).set_limits(read_only=True))
    await tenant.check_fenced()
    await query


async def hibernate(tenant):
    await asyncio.sleep(130)
    assert (await tenant.call(LookUp(tenant.name))).is_hibernating


async def stop(tenant):
    upload = upload_awake_databases(tenant.admin.peers.call, REGISTRY_ID, (), closing=True)
    assert (await tenant.admin.start(upload)).outcome is UploadOutcome.COMPLETE


async def back_up(tenant):
    await tenant.app.start(insert(tenant.handle, 2))
    await asyncio.sleep(1)
    positions = await tenant.admin.start(read_positions(tenant.admin.peers.call, REGISTRY_ID, ""))
    database_id = tenant.handle._executor.database_id
    segment = tenant.system.bucket.objects.names(names.log_folder(database_id), "")[-1]
    assert positions[database_id].bookmark == names.SegmentName.parse(segment).last_position


async def delete(tenant):
    await tenant.call(DeleteDatabase(database=tenant.name))


def strand(step, *, is_lost=False, misses_limits=False, **options):
    async def scenario(system):
        tenant = Stranded(system)
        await tenant.create(is_lost=is_lost, misses_limits=misses_limits)
        await step(tenant)
        await tenant.check_fenced()

    played(scenario, **world.options(TWO_TWO_ONE) | {"rest_seconds": 0.0} | options)


@pytest.mark.parametrize(
    ("step", "options"),
    [
        (limit, {}),
        (limit, {"cold": False}),
        (limit, {"is_lost": True}),
        (hibernate, {"rest_seconds": 120.0}),
        (hibernate, {"rest_seconds": 120.0, "cold": False}),
        (stop, {}),
        (delete, {}),
        (delete, {"cold": False}),
    ],
)
@slow(except_first=True)
def test_unopened_tenant_fences_its_old_primary_before_it_answers(step, options, opens, monkeypatch):
    async def without_opening(tenant):
        before = opens[tenant.name]
        await step(tenant)
        assert opens[tenant.name] == before

    async def trust(_host, candidates, _assignments):
        return {*candidates}

    strand(without_opening, **options)
    monkeypatch.setattr(guests, "fence_predecessors", trust)
    with pytest.raises(CheckFailed, match="fenced"):
        strand(step, **options)


def test_limits_wait_for_a_takeover_in_progress(monkeypatch):
    strand(limit_during_the_takeover)
    monkeypatch.setattr(Primary, "wait_for_takeover", never)
    with pytest.raises(CheckFailed, match="fenced"):
        strand(limit_during_the_takeover)


@slow
def test_backup_has_the_writes_of_an_old_primary():
    strand(back_up)


@slow
def test_limits_that_the_old_primary_has_missed_fence_it():
    strand(never, is_lost=True, misses_limits=True)
