"""The states of a request, and the queue that expires requests."""

from __future__ import annotations

import asyncio

import pytest
from tests.support import virtual_loop

from raylite.actors.scheduler import request as queues
from raylite.actors.scheduler.request import RequestEvent, RequestQueue, RequestState, ScheduledRequest
from raylite.protocol.query import Mode, Query
from raylite.runtime.platform.machine import boottime


def request(seconds: float = 100.0) -> ScheduledRequest:
    return ScheduledRequest(Query("shop", Mode.RUN, (), "", seconds), boottime(), seconds)


@pytest.mark.parametrize(
    ("transitions", "state"),
    [
        ("FAIL", RequestState.REJECTED),
        ("START REQUEUE FAIL", RequestState.REJECTED),
        ("START FAIL", RequestState.FAILED),
        ("START FINISH_EXECUTION FAIL", RequestState.FAILED),
        ("START FINISH_EXECUTION SEND_RESPONSE", RequestState.DONE),
    ],
)
def test_final_state_allows_no_transition(transitions: str, state: RequestState) -> None:
    one = request()
    for name in transitions.split():
        assert not one.is_finished
        one.apply_event(RequestEvent[name])
    assert (one.state, one.is_finished) == (state, True)
    for transition in RequestEvent:
        with pytest.raises(KeyError):
            one.apply_event(transition)


@pytest.mark.parametrize("seconds", [0.01, 1.0, 3600.0])
def test_request_expires_before_its_deadline(seconds: float) -> None:
    one = request(seconds)
    assert one.arrived_at < one.queue_wait_deadline < one.deadline


def test_queue_keeps_its_order() -> None:
    async def main() -> None:
        queue = RequestQueue[ScheduledRequest](lambda _: None)
        first, second, third = request(), request(), request()
        queue.push(second)
        queue.push(third)
        queue.push(first, front=True)
        assert (queue.first(), [*queue]) == (first, [first, second, third])
        assert (queue.remove(second), queue.remove(second)) == (True, False)
        assert queue.drain() == [first, third]
        assert (queue.first(), len(queue)) == (None, 0)

    asyncio.run(main())


def test_only_queued_requests_expire_wherever_they_are_in_the_queue() -> None:
    async def main() -> None:
        expired = asyncio.Queue[ScheduledRequest]()
        queue = RequestQueue[ScheduledRequest](expired.put_nowait)
        queue.push(request(0.0))
        queue.drain()
        patient, removed, early, late = request(), request(0.01), request(0.02), request(0.06)
        for one in (patient, removed, late, early):
            queue.push(one)
        queue.remove(removed)
        async with asyncio.timeout(30):
            assert {await expired.get(), await expired.get()} == {early, late}
        assert boottime() >= late.queue_wait_deadline
        assert [*queue] == [patient]

    asyncio.run(main())


def test_full_queue_that_expires_one_by_one_is_scanned_rarely(monkeypatch):
    monkeypatch.setattr(queues, "boottime", virtual_loop.now)
    expired_at = []

    async def main():
        queue = RequestQueue[ScheduledRequest](lambda _: expired_at.append(virtual_loop.now()))
        for number in range(1000):
            queue.push(ScheduledRequest(request().query, virtual_loop.now() + number / 1000, 1.0))
        await asyncio.sleep(2)

    virtual_loop.run(main())
    assert len(expired_at) == 1000
    assert len(set(expired_at)) < 300
