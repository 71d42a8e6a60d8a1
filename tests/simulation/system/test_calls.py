"""Calls of functions: shared commits, failovers, limits and the pool of processes."""

from __future__ import annotations

import asyncio
import pickle

import msgspec
import pytest
from tests.simulation.system import defects, function_processes
from tests.simulation.system.callers import Callers, create_counter, increment
from tests.simulation.system.checker import checker
from tests.simulation.system.function_processes import runs, started
from tests.simulation.system.helpers import core_of, insert, played, until, used
from tests.simulation.system.mutation import Defect, mutation_test
from tests.simulation.system.workload import prepared

from raylite.actors.features.calls import process
from raylite.actors.features.calls.group import FunctionCallGroup
from raylite.client.features.calls.pickling import pickle_function_or_arguments
from raylite.protocol import limits
from raylite.protocol.config import Config
from raylite.protocol.errors import (
    Cancelled,
    ConstraintError,
    FunctionError,
    LimitExceeded,
    NotAllowed,
    OutcomeNotKept,
    Overloaded,
    StatementError,
    Unreachable,
    UnsupportedVersion,
)
from raylite.protocol.features.calls import PYTHON_VERSION, Call, placeholder_sql_for_function_call
from raylite.protocol.query import Answer, Dialect, Failure, Mode, Statement, error_from_failure
from raylite.protocol.system import primary_actor_name
from raylite.runtime.platform import machine

SHARED = Config(placement="shared", hosts_per_node=1)


def run_sql(tx, *statements):
    return [tx.execute(sql).rows for sql in statements][-1]


async def warm(driver, name="shop"):
    database = await create_counter(driver, name)
    await database.call(run_sql, "SELECT 1")
    return database


async def together(*calls):
    return await asyncio.gather(*calls, return_exceptions=True)


async def counter(database):
    return await database.prepare("SELECT n FROM counter").first("n")


def raw_call(database, function, *arguments, **fields):
    code = pickle_function_or_arguments(function, with_own_code=True)
    call = Call(
        database._executor.database_id, Mode.RUN, (Statement(placeholder_sql_for_function_call("f")),), "", 5.0, True,
        pickled_function=code, function_digest=code,
        pickled_arguments=pickle.dumps(arguments), python_version=PYTHON_VERSION,
    )  # fmt: skip
    return msgspec.structs.replace(call, **fields)


async def send(system, call):
    """Hand one attempt to the primary, as the client's retries do."""
    answer = await system.told(system.driver("sender", "enam").peers, primary_actor_name("shop"), call)
    if isinstance(answer, Failure):
        raise error_from_failure(answer)
    return answer


@pytest.mark.slow
@pytest.mark.parametrize("config", [Config(), SHARED], ids=["dedicated", "shared"])
def test_failing_calls_neither_undo_nor_rerun_the_others_of_their_commit(config):
    async def use(system, driver):
        database = await warm(driver)
        before = core_of(system).commit_position.sequence
        endings = ["return", "raise", "return", "rollback", "return", "abort"]
        found = await together(*(database.call(increment, *one) for one in enumerate(endings)))
        assert [found[0], *found[2:5]] == [1, 2, None, 3]
        assert (type(found[1]), type(found[5])) == (LookupError, ConstraintError)
        assert [runs[one] for one in enumerate(endings)] == [1] * len(endings)
        assert core_of(system).commit_position.sequence == before + 1
        assert await counter(database) == 3

    used(use, config=config)


@pytest.mark.slow
def test_call_that_reaches_its_process_late_survives_a_rollback_by_the_next_call():
    """The primary finds the first call slow. The process finds it quick, and so starts the second call."""

    async def use(system, driver):
        database = await warm(driver)
        for number in range(1, 21):
            delay = limits.SLOW_QUERY_THRESHOLD_SECONDS * (0.9 + number / 50)
            function_processes.lateness = lambda is_idle, delay=delay: delay if is_idle else 0.0
            found = await together(database.call(increment, number), database.call(increment, 0, "abort"))
            assert (found[0], type(found[1])) == (number, ConstraintError)
            assert (await counter(database), runs[(number,)]) == (number, 1)

    used(use)


@pytest.mark.slow
def test_call_that_is_too_large_to_record_runs_again_after_a_rollback_by_the_next_call():
    async def use(system, driver):
        database, limits.MAX_GROUP_COMMIT_RESULT_BYTES = await warm(driver), 1000
        add = "UPDATE counter SET n = n + 1"
        statements = (add, f"{add} -- {'x' * limits.MAX_GROUP_COMMIT_RESULT_BYTES}", f"{add} RETURNING n")
        found = await together(database.call(run_sql, *statements), database.call(increment, 0, "abort"))
        assert (found[0], type(found[1])) == ([(3,)], ConstraintError)
        with checker("the call runs again"):
            assert (await counter(database), runs[statements]) == (3, 2)

    used(use)


@pytest.mark.slow
def test_function_runs_again_if_its_replayed_sql_gives_other_rows():
    async def use(system, driver):
        database, draw = await warm(driver), "INSERT INTO increments VALUES (random(), 0) RETURNING n"
        drawn, _ = await together(database.call(run_sql, draw), database.call(increment, 1, "abort"))
        assert runs[(draw,)] == 2
        assert (await database.execute("SELECT n FROM increments")).rows == drawn

    used(use)


@pytest.mark.slow
def test_call_that_only_reads_never_returns_a_value_that_a_replay_changed():
    async def use(system, driver):
        database = await warm(driver)
        _, seen, _ = await together(
            database.call(run_sql, "INSERT INTO increments VALUES (random(), 0)"),
            database.call(run_sql, "SELECT n FROM increments"),
            database.call(increment, 1, "abort"),
        )
        assert (await database.execute("SELECT n FROM increments")).rows == seen

    used(use)


@pytest.mark.slow
def test_deferred_keys_and_pragmas_apply_to_each_call_separately():
    async def use(system, driver):
        database = await warm(driver)
        await database.exec("CREATE TABLE child (id REFERENCES counter DEFERRABLE INITIALLY DEFERRED)")
        orphan = "INSERT INTO child VALUES (7)"
        found = await together(
            database.call(increment, 1),
            database.call(run_sql, "PRAGMA foreign_keys=OFF", "INSERT INTO child VALUES (9)"),
            database.call(run_sql, orphan),
            database.call(run_sql, "INSERT INTO counter VALUES (7, 0)"),  # it would satisfy the orphan's key
        )
        assert [type(one) for one in found] == [int, list, ConstraintError, list]
        assert (await database.execute("SELECT id FROM child")).rows == [(9,)]

    used(use)


@pytest.mark.slow
def test_slow_function_lets_the_earlier_calls_of_its_group_commit():
    async def use(system, driver):
        database, began = await warm(driver), machine.boottime()
        first, *rest = [
            asyncio.ensure_future(database.call(increment, *arguments, timeout=seconds))
            for arguments, seconds in (((1,), 30), ((2, "hang"), 6), ((3,), 3))
        ]
        assert await first == 1
        assert machine.boottime() - began < 2 * limits.FUNCTION_GROUP_COMMIT_WAIT_SECONDS
        assert [type(one) for one in await together(*rest)] == [LimitExceeded, Overloaded]
        assert (runs[(1,)], runs[2, "hang"], runs[(3,)], await counter(database)) == (1, 2, 0, 1)

    used(use)


@pytest.mark.slow
def test_call_behind_a_slow_function_of_its_group_times_out_with_a_known_outcome():
    async def use(system, driver):
        database = await warm(driver)
        found = await together(
            database.call(increment, 1, "hang", timeout=6), database.call(increment, 2, timeout=1)
        )
        assert [type(one) for one in found] == [LimitExceeded, Overloaded]

    used(use)


@pytest.mark.slow
@pytest.mark.parametrize("dies", [True, False])
def test_interrupted_calls_return_one_to_n(dies):
    """The primary dies, or the connection breaks. Each round interrupts the call later."""

    async def use(system, driver):
        database = await warm(driver)
        for number in range(1, 13):
            call = asyncio.ensure_future(database.call(increment, number))
            await asyncio.sleep(0.0002 * number)
            if dies:
                system.kill(primary_actor_name("shop"))
            else:
                system.network.reset(system.actors[primary_actor_name("shop")].process)
            assert await call == number
        assert await counter(database) == 12

    used(use)


@pytest.mark.slow
def test_retry_gets_the_stored_outcome_without_running_the_function():
    def large(tx, size):
        tx.execute("UPDATE counter SET n = n + 1")
        return bytes(size)

    def raises_large(tx):
        raise ValueError(bytes(limits.OUTCOME_BYTES))

    async def use(system, driver):
        database = await warm(driver)
        small_call = raw_call(database, large, 10, key=b"a" * 16)
        large_call = raw_call(database, large, limits.OUTCOME_BYTES, key=b"b" * 16)
        first = [await send(system, one) for one in (small_call, large_call)]
        system.kill(primary_actor_name("shop"))
        assert await counter(database) == 2
        again = await send(system, msgspec.structs.replace(small_call, repeated=True))
        assert again.results[0].rows == first[0].results[0].rows
        with pytest.raises(OutcomeNotKept):
            await send(system, msgspec.structs.replace(large_call, repeated=True))
        for _ in range(2):  # a failure must never turn into `OutcomeNotKept`, which reports a commit
            with pytest.raises(FunctionError, match="ValueError"):
                await send(system, raw_call(database, raises_large, key=b"c" * 16, repeated=True))
        assert (runs[(10,)], runs[(limits.OUTCOME_BYTES,)], runs[()], await counter(database)) == (1, 1, 1, 2)

    used(use)


def test_late_attempt_does_not_write_after_a_retry_that_only_read():
    def reset_if_positive(tx):
        if tx.prepare("SELECT n FROM counter").first("n"):
            tx.execute("UPDATE counter SET n = -1")

    async def use(system, driver):
        database = await warm(driver)
        late = raw_call(database, reset_if_positive, key=b"a" * 16)
        await send(system, msgspec.structs.replace(late, repeated=True))
        await database.call(increment, 1)
        assert isinstance(await send(system, late), Answer)
        assert await counter(database) == 1

    used(use)


@pytest.mark.slow
def test_operator_can_switch_functions_off():
    async def use(system, driver):
        database = await create_counter(driver, "shop")
        with pytest.raises(NotAllowed, match="functions=off"):
            await database.call(increment, 1)
        with pytest.raises(NotAllowed, match="functions=off"):  # the primary enforces it
            await send(system, raw_call(database, increment, 1))
        with pytest.raises(
            StatementError, match="abandoned"
        ):  # only the key tells whether a retry was applied
            await send(system, raw_call(database, increment, 1, key=b"a" * 16, repeated=True))
        assert not started

    used(use, config=Config(functions="off"))


@pytest.mark.slow
def test_only_a_call_of_a_python_client_runs_code():
    async def use(system, driver):
        database = await create_counter(driver, "shop")
        call = raw_call(database, increment, 1)
        with pytest.raises(StatementError, match="syntax error"):
            await database.execute(call.statements[0].sql, (call.pickled_function, call.pickled_arguments))
        for fields in ({"only_reads": True}, {"dialect": Dialect.D1}, {"transaction": b"t"}):
            with pytest.raises(NotAllowed):
                await send(system, msgspec.structs.replace(call, **fields))
        with pytest.raises(
            UnsupportedVersion,
            match=f"bytecode for cpython 2.7, but the primary's node runs {PYTHON_VERSION}",
        ):
            await send(system, msgspec.structs.replace(call, python_version="cpython 2.7"))
        assert not started

    used(use)


@pytest.mark.slow
def test_time_limit_starts_when_the_process_is_ready_and_writes_do_not_wait_for_that():
    async def use(system, driver):
        database = await create_counter(driver, "shop")
        function_processes.START_SECONDS, machine.current_machine.random = 5.0, lambda: 0.9
        call = asyncio.ensure_future(database.call(increment, 1))
        with pytest.raises(Overloaded, match="waiting for a process"):
            await database.call(increment, 2, timeout=1)
        await insert(database, 1)
        assert not call.done()
        assert await call == 1
        with pytest.raises(LimitExceeded, match=r"run time of the function increment .*\(limit: 1.0\)"):
            await database.call(increment, 3, "hang")

    used(use, config=Config(transaction_seconds=1))


@pytest.mark.slow
def test_process_that_cannot_start_gives_a_clear_error():
    def refuse(config):
        raise OSError(12, "Cannot allocate memory")

    async def use(system, driver):
        database, process.start = await create_counter(driver, "shop"), refuse
        with pytest.raises(Unreachable, match="could not be started: Cannot allocate memory"):
            await database.call(increment, 1, timeout=2)
        process.start = function_processes.SimulatedChild
        assert await database.call(increment, 1) == 1

    used(use)


@pytest.mark.slow
def test_running_call_is_listed_and_can_be_cancelled():
    async def use(system, driver):
        database = await warm(driver)
        call = asyncio.ensure_future(database.call(increment, 1, "hang"))
        await asyncio.sleep(1)
        (running,) = await driver.peers.call(primary_actor_name("shop"), "list_running_queries")
        assert running.sql == "CALL increment"
        await driver.peers.call(primary_actor_name("shop"), "cancel_query", running.query_id)
        with pytest.raises(Cancelled):
            await call
        assert await database.call(increment, 2) == 1

    used(use)


@pytest.mark.slow
def test_processes_start_on_demand_are_replaced_and_end_when_idle():
    async def use(system, driver):
        database, limits.CALL_IDLE_SECONDS = await create_counter(driver, "shop"), 3.0
        assert not started
        assert [await database.call(increment, 1), await database.call(increment, 2), len(started)] == [
            1,
            2,
            1,
        ]
        started[0].kill()
        assert await database.call(increment, 3) == 3
        started[1].memory_bytes = Config().function_memory_bytes * 3 // 4  # a leak
        await asyncio.sleep(1)
        assert await database.call(increment, 4) == 4
        assert await database.call(increment, 5) == 5
        assert [one.is_alive() for one in started] == [False, False, True]
        await asyncio.sleep(limits.CALL_IDLE_SECONDS + 1)
        assert not started[2].is_alive()

    used(use)


@pytest.mark.slow
def test_guests_take_turns_with_the_processes_of_their_host():
    async def use(system, driver):
        limits.CALL_PROCESSES = 1
        databases = [await create_counter(driver, name) for name in ("a", "b", "c")]
        assert len({system.find(primary_actor_name(one.name))[0] for one in databases}) == 1
        async with databases[0].transaction() as tx:  # its waiting call must not keep the process
            blocked = asyncio.ensure_future(databases[0].call(increment, 0))
            await asyncio.sleep(0.001)
            await tx.execute("SELECT 1")
            found = await together(*(one.call(increment, n) for n in range(3) for one in databases[1:]))
            assert sorted(found) == [1, 1, 2, 2, 3, 3]
        assert (await blocked, len(started)) == (1, 1)

    used(use, config=SHARED)


@pytest.mark.slow
def test_stopping_guest_ends_its_function():
    async def use(system, driver):
        database = await warm(driver)
        await prepared(driver, "neighbour")
        call = asyncio.ensure_future(database.call(increment, 1, "hang", timeout=8))
        await asyncio.sleep(1)
        system.crash_guest(primary_actor_name("shop"))
        await until(lambda: not started[0].is_alive(), 1.0)
        with pytest.raises(LimitExceeded):
            await call
        assert await counter(database) == 0

    used(use, config=SHARED)


@pytest.mark.slow
def test_random_calls_survive_killed_primaries():
    async def scenario(system):
        callers = Callers(system, "shop", share=1.0)
        running = asyncio.ensure_future(callers.run())
        while not (await asyncio.wait([running], timeout=3.0))[0]:
            if system.find(primary_actor_name("shop")):
                system.kill(primary_actor_name("shop"))
        await running
        await callers.check()
        assert len(callers.returned) > 10

    played(scenario)


@pytest.mark.slow
def test_random_calls_that_roll_each_other_back_lose_no_write():
    async def scenario(system):
        callers = Callers(system, "shop", calm=True, share=1.0)
        await callers.run()
        await callers.check()

    for seed in range(6):
        played(scenario, seed)


@pytest.mark.slow
def test_process_starts_the_next_quick_call_of_a_group_by_itself(monkeypatch):
    sends = []
    send = function_processes.SimulatedChild.send
    monkeypatch.setattr(
        function_processes.SimulatedChild, "send", lambda *args: sends.append(1) or send(*args)
    )

    async def use(system, driver):
        database = await warm(driver)
        sends.clear()
        add = "UPDATE counter SET n = n + 1 RETURNING n"
        found = await together(*(database.call(run_sql, add) for _ in range(8)))
        assert found == [[(n,)] for n in range(1, 9)]
        assert runs[(add,)] == 8
        assert 8 < len(sends) <= 8 + 2  # one response for each call, and one start for each group

    used(use)


@pytest.mark.slow
def test_call_that_is_rejected_after_its_process_started_it_writes_nothing(monkeypatch):
    following = FunctionCallGroup._peek_next_call

    def expire_after_the_offer(group):
        call = following(group)
        if call is not None and pickle.loads(call.pickled_arguments)[0] == "late":
            group._unstarted_jobs[0].deadline = 0.0
        return call

    monkeypatch.setattr(FunctionCallGroup, "_peek_next_call", expire_after_the_offer)

    async def use(system, driver):
        database = await warm(driver)
        found = await together(
            *(database.call(increment, name, "return") for name in ("a", "b", "late", "c"))
        )
        assert not started[0].is_alive()
        assert isinstance(found.pop(2), Overloaded)
        assert found == [1, 2, 3]
        assert await counter(database) == 3

    used(use)


test_it_is_noticed_that = mutation_test(
    Defect(
        "the statements of a late call are missing when its group is replayed",
        defects.records_calls_only_at_first,
        test_random_calls_that_roll_each_other_back_lose_no_write,
        "acknowledged calls are stored",
    ),
    Defect(
        "a call that was too large to record counts as replayed",
        defects.replays_discarded_recordings,
        test_call_that_is_too_large_to_record_runs_again_after_a_rollback_by_the_next_call,
        "the call runs again",
    ),
)
