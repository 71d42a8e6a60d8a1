"""When calls go to the standby. An operation that a takeover interrupts does so only if its effect permits that."""

import asyncio

import pytest

from raylite.protocol.errors import NoQuorum, Unreachable
from raylite.protocol.operations import DeleteDatabase, SetLimits
from raylite.runtime.ports import standby
from raylite.runtime.ports.registry import LookUp, RegistryClient
from raylite.runtime.ports.rpc import ACTOR_NOT_RUNNING_REASON
from raylite.runtime.ports.standby import StandbyLink, StandbyNotice

READ, REPEATABLE, ONCE = LookUp("shop"), SetLimits({}, database="shop"), DeleteDatabase(database="shop")


def perform_during_takeover(operation, at_standby):
    """Send an operation to a registry that never responds. `at_standby` returns or raises the standby's response."""

    async def main():
        has_arrived = asyncio.Event()

        async def call(actor, method, *arguments, seconds):
            if method == "call_guest":
                return at_standby()
            if actor == "registry":
                has_arrived.set()
            elif not arguments[0]:
                return StandbyNotice("idle")
            elif arguments[0] == "idle":
                await has_arrived.wait()
                return StandbyNotice("serving", ("registry",))
            return await asyncio.Event().wait()

        link = StandbyLink(call)
        following = asyncio.create_task(link.follow())
        try:
            return await RegistryClient(link.call).perform(operation)
        finally:
            following.cancel()

    return asyncio.run(main())


def refuse():
    raise NoQuorum("_registry", 2, 3)


@pytest.mark.parametrize("operation", [READ, REPEATABLE], ids=["read", "change"])
def test_repeatable_operation_goes_to_the_standby(operation):
    assert perform_during_takeover(operation, lambda: "result") == "result"


def test_other_operation_fails():
    with pytest.raises(Unreachable, match="the standby has taken over"):
        perform_during_takeover(ONCE, lambda: "result")


def test_refusal_by_the_standby_does_not_deny_an_interrupted_change():
    with pytest.raises(NoQuorum):
        perform_during_takeover(READ, refuse)
    with pytest.raises(Unreachable, match="the standby has taken over"):
        perform_during_takeover(REPEATABLE, refuse)


@pytest.mark.parametrize(("missed", "receiver"), [(1, "standby"), (2, "registry")])
def test_caller_leaves_the_standby_only_after_two_missed_polls(missed, receiver):
    async def main():
        versions, has_missed = [], asyncio.Event()

        async def call(actor, method, *arguments, seconds):
            if method != "watch":
                return actor
            versions.append(arguments[0])
            if len(versions) == 1:
                return StandbyNotice("serving", ("registry",))
            if len(versions) <= 1 + missed:
                raise Unreachable(actor, "no response")
            has_missed.set()
            return await asyncio.Event().wait()

        link = StandbyLink(call)
        following = asyncio.create_task(link.follow())
        await has_missed.wait()
        assert await RegistryClient(link.call).perform(ONCE) == receiver
        assert versions == ["", "serving", *[""] * missed]
        following.cancel()

    asyncio.run(main())


def test_missed_poll_interrupts_no_call():
    """The registry is back, and the caller learns that from the standby's refusal. The old notice is no takeover."""

    async def main():
        has_arrived, has_missed = asyncio.Event(), asyncio.Event()
        versions = []

        async def call(actor, method, *arguments, seconds):
            if method == "call_guest":
                raise Unreachable("registry", ACTOR_NOT_RUNNING_REASON)
            if actor == "registry":
                has_arrived.set()
                await has_missed.wait()
                return "result"
            versions.append(arguments[0])
            if len(versions) == 1:
                return StandbyNotice("serving", ("registry",))
            if len(versions) == 2:
                await has_arrived.wait()
                raise Unreachable(actor, "no response")
            has_missed.set()
            return await asyncio.Event().wait()

        link = StandbyLink(call)
        following = asyncio.create_task(link.follow())
        await asyncio.sleep(0)
        assert await RegistryClient(link.call).perform(ONCE) == "result"
        following.cancel()

    asyncio.run(main())


def test_cancelled_call_is_no_check_of_the_standby(monkeypatch):
    async def main():
        now, checks = [100.0], []
        monkeypatch.setattr(standby, "boottime", lambda: now[0])

        async def call(actor, method, *arguments, seconds):
            if method != "watch":
                return actor
            checks.append(now[0])
            if len(checks) == 1:
                await asyncio.Event().wait()
            return StandbyNotice("serving", ("registry",))

        registry = RegistryClient(StandbyLink(call).call)
        cancelled = asyncio.create_task(registry.perform(READ))
        await asyncio.sleep(0)
        cancelled.cancel()
        await asyncio.wait([cancelled])
        now[0] += 2
        assert await registry.perform(READ) == "standby"
        assert checks == [100, 102]

    asyncio.run(main())
