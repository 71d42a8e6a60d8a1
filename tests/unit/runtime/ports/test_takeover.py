"""When calls go to the standby. An operation that a takeover interrupts does so only if its effect permits that."""

import asyncio

import pytest

from raylite.protocol.errors import NoQuorum, Unreachable
from raylite.protocol.operations import DeleteDatabase, SetLimits
from raylite.runtime.ports.registry import LookUp, RegistryClient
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
