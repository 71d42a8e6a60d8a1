"""What stands before the HTTP API: at most so many requests at a time, and so many a second from one caller."""

from __future__ import annotations

import asyncio
from collections.abc import MutableMapping
from typing import Any

import msgspec
import pytest
from starlette.types import Message, Receive, Scope, Send
from tests.support.authorizers import NamedByToken

from raylite.gateway.http import budget
from raylite.gateway.http.gate import AdmissionMiddleware
from raylite.protocol import limits

Reply = tuple[int, dict[str, str], Any]


def make_gate(application, max_requests=limits.HTTP_REQUESTS, **options):
    gate = AdmissionMiddleware(application, NamedByToken(), **options)
    gate.budget.requests.capacity = max_requests
    return gate


class Slow:
    """An application that answers once it is let go on."""

    def __init__(self) -> None:
        self.go_on, self.served = asyncio.Event(), 0

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        self.served += 1
        await self.go_on.wait()
        await send({"type": "http.response.start", "status": 200, "headers": []})
        await send({"type": "http.response.body", "body": b"{}"})


async def ask(
    gate: AdmissionMiddleware,
    address: str = "192.0.2.1",
    authorization: str = "",
    site: str = "",
    host: str = "",
    origin: str = "",
    path: str = "/",
) -> Reply:
    """Status, headers and content of the answer."""
    given = {b"authorization": authorization, b"sec-fetch-site": site, b"host": host, b"origin": origin}
    headers = [(name, text.encode()) for name, text in given.items() if text]
    sent: list[MutableMapping[str, Any]] = []

    async def send(message: MutableMapping[str, Any]) -> None:
        sent.append(message)

    async def receive() -> MutableMapping[str, Any]:
        return {"type": "http.request", "body": b""}

    scope = {"type": "http", "method": "POST", "path": path, "headers": headers, "client": (address, 1)}
    await gate(scope, receive, send)
    found = {name.decode(): text.decode() for name, text in sent[0]["headers"]}
    return sent[0]["status"], found, msgspec.json.decode(sent[1]["body"])


def test_more_requests_than_may_be_under_way_are_refused_at_once_and_none_is_lost() -> None:
    async def case() -> None:
        slow = Slow()
        gate = make_gate(slow, max_requests=3)
        in_flight = [asyncio.create_task(ask(gate, address=f"192.0.2.{one}")) for one in range(3)]
        await asyncio.sleep(0)
        status, headers, content = await ask(gate)
        assert (status, headers["retry-after"], content["success"]) == (503, "1", False)
        assert content["error"] == content["errors"][0]["message"]
        assert "Nothing was run" in content["error"]
        slow.go_on.set()
        assert [status for status, _, _ in await asyncio.gather(*in_flight)] == [200] * 3
        assert (await ask(gate))[0] == 200
        assert (slow.served, gate.budget.requests.used) == (4, 0)

    asyncio.run(case())


def test_one_caller_has_half_of_the_places_at_most_and_health_needs_none() -> None:
    async def case() -> None:
        slow = Slow()
        gate = make_gate(slow, max_requests=4)
        in_flight = [asyncio.create_task(ask(gate, authorization="Bearer reader")) for _ in range(2)]
        await asyncio.sleep(0)
        assert (await ask(gate, authorization="Bearer reader"))[0] == 503
        in_flight += [asyncio.create_task(ask(gate, authorization=f"Bearer {one}")) for one in "ab"]
        await asyncio.sleep(0)
        assert (await ask(gate, authorization="Bearer admin"))[0] == 503
        in_flight.append(asyncio.create_task(ask(gate, path="/health")))
        await asyncio.sleep(0)
        slow.go_on.set()
        assert [status for status, _, _ in await asyncio.gather(*in_flight)] == [200] * 5
        assert (await ask(gate, authorization="Bearer reader"))[0] == 200

    asyncio.run(case())


def test_what_a_browser_sends_for_a_page_of_another_site_is_refused() -> None:
    async def case() -> None:
        slow = Slow()
        slow.go_on.set()
        gate = make_gate(slow)
        for site in ("cross-site", "same-site"):
            status, headers, content = await ask(gate, site=site)
            assert (status, "retry-after" in headers, content["errors"][0]["code"]) == (403, False, 7500)
        for site in ("same-origin", "none", ""):
            assert (await ask(gate, site=site))[0] == 200
        assert slow.served == 3

    asyncio.run(case())


def test_without_tokens_a_request_must_name_this_machine_and_come_from_no_other_ones_page() -> None:
    """A name of somebody else's that leads here by now is the same site to a browser."""

    async def case() -> None:
        slow = Slow()
        slow.go_on.set()
        gate = make_gate(slow, local=True)
        for host in ("localhost:8787", "127.0.0.1:8787", "[::1]:8787", "127.9.9.9", "localhost"):
            assert (await ask(gate, host=host))[0] == 200
            assert (await ask(gate, host=host, origin=f"http://{host}"))[0] == 200
            assert (await ask(gate, host=host, origin="http://evil.example"))[0] == 403
        for host in ("evil.example:8787", "192.0.2.1", "", "localhost.evil.example", "x@evil.example"):
            status, _, content = await ask(gate, host=host)
            assert status == 403
            assert "the Host header must be localhost" in content["error"]
            assert (await ask(gate, host=host, origin=f"http://{host}", site="same-origin"))[0] == 403

    asyncio.run(case())


def test_a_request_that_fails_or_whose_caller_leaves_makes_room() -> None:
    async def failing(scope: Scope, receive: Receive, send: Send) -> None:
        raise ValueError("no answer")

    async def case() -> None:
        slow = Slow()
        for application in (failing, slow):
            gate = make_gate(application, max_requests=1)
            task = asyncio.create_task(ask(gate))
            await asyncio.sleep(0)
            task.cancel()
            await asyncio.gather(task, return_exceptions=True)
            assert gate.budget.requests.used == 0

    asyncio.run(case())


def test_a_request_that_the_servers_end_cuts_is_none_that_clients_repeat() -> None:
    """uvicorn said 500, and a restore was done again."""

    async def case() -> None:
        asked = asyncio.create_task(ask(make_gate(Slow())))
        await asyncio.sleep(0)
        asked.cancel()
        status, _, content = await asked
        assert (status, content["success"]) == (424, False)

    asyncio.run(case())


def test_a_caller_that_takes_nothing_of_its_answer_gives_its_place_up(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """A few hundred of them kept a gateway from answering anybody, without a token."""
    monkeypatch.setattr(limits, "HTTP_SENDING_SECONDS", 0.01)

    async def answers(scope: Scope, receive: Receive, send: Send) -> None:
        await send({"type": "http.response.start", "status": 200, "headers": []})

    async def takes_nothing(message: Message) -> None:
        await asyncio.Event().wait()

    async def case() -> None:
        gate = make_gate(answers, max_requests=1)
        async with asyncio.timeout(10):
            await gate(
                {"type": "http", "path": "/", "headers": []}, asyncio.Queue[Message]().get, takes_nothing
            )
        assert gate.budget.requests.used == 0

    asyncio.run(case())


def test_a_caller_that_asks_too_often_is_refused_and_others_are_not() -> None:
    async def case() -> None:
        slow = Slow()
        slow.go_on.set()
        gate = make_gate(slow, rate=2.0)
        assert [(await ask(gate, authorization="Bearer a"))[0] for _ in range(3)] == [200, 200, 429]
        status, headers, content = await ask(gate, "192.0.2.2", "BEARER   a")
        assert (status, headers["retry-after"]) == (429, "1")
        assert "Nothing was run" in content["error"]
        assert (await ask(gate, authorization="Bearer b"))[0] == 200
        assert [(await ask(gate))[0] for _ in range(3)] == [200, 200, 429]
        assert (await ask(gate, "192.0.2.2"))[0] == 200

    asyncio.run(case())


def test_a_long_answer_leaves_in_parts_as_its_caller_takes_them() -> None:
    """Whole it stayed in memory for as long as its caller kept the connection, and no longer counted."""
    answer = bytes(range(256)) * 1000
    sent: list[Message] = []

    async def answers(scope: Scope, receive: Receive, send: Send) -> None:
        await send({"type": "http.response.start", "status": 200, "headers": []})
        await send({"type": "http.response.body", "body": answer, "more_body": True})
        await send({"type": "http.response.body", "body": b"end"})

    async def send(message: Message) -> None:
        sent.append(message)

    async def case() -> None:
        await make_gate(answers)(
            {"type": "http", "path": "/", "headers": []}, asyncio.Queue[Message]().get, send
        )

    asyncio.run(case())
    bodies = [one for one in sent if one["type"] == "http.response.body"]
    assert b"".join(one["body"] for one in bodies) == answer + b"end"
    assert max(len(one["body"]) for one in bodies) <= 64 << 10
    assert [one.get("more_body", False) for one in bodies] == [True] * (len(bodies) - 1) + [False]


class Burning:
    """An application whose requests take CPU time on a fake clock. It records the order in which they run."""

    def __init__(self, monkeypatch):
        self.cpu_seconds, self.order = 0.0, []
        monkeypatch.setattr(budget, "thread_time", lambda: self.cpu_seconds)

    async def __call__(self, scope, receive, send):
        ticket = budget.ticket_of(scope)
        for _ in range(2 if ticket.who == "greedy" else 1):
            await ticket.client.pause()
            self.order.append(ticket.who)
            self.cpu_seconds += 0.06 if ticket.who == "greedy" else 0.0001
        await send({"type": "http.response.start", "status": 200, "headers": []})
        await send({"type": "http.response.body", "body": b"{}"})


@pytest.mark.slow
def test_a_client_that_has_used_its_time_waits_and_another_does_not(monkeypatch):
    async def case():
        gate = make_gate(application := Burning(monkeypatch))
        await ask(gate, authorization="Bearer modest")
        greedy = [asyncio.create_task(ask(gate, authorization="Bearer greedy")) for _ in range(4)]
        await asyncio.sleep(0)
        for _ in range(3):
            await ask(gate, authorization="Bearer modest")
        assert [status for status, _, _ in await asyncio.gather(*greedy)] == [200] * 4
        assert application.order == ["modest", "greedy", *["modest"] * 3, *["greedy"] * 7]

    asyncio.run(case())


@pytest.mark.parametrize(("is_alone", "steps"), [(False, 3), (True, 40)])
def test_a_client_within_its_share_starts_few_steps_in_one_iteration(monkeypatch, is_alone, steps):
    """The gateway gets a tenth of a core, so no client can use up its share. A lone one stays within its burst."""
    done = []
    monkeypatch.setattr(budget, "thread_time", lambda: 0.0009 * len(done))
    monkeypatch.setattr(budget, "monotonic", lambda: 0.009 * len(done))
    if is_alone:
        monkeypatch.setattr(budget, "_ACTIVE_SECONDS", -1)

    async def step(client, number):
        await client.pause()
        done.append(number)

    async def case():
        shared = budget.Budget()
        shared.client("modest").charge(0.0)
        greedy, counts = shared.client("greedy"), []
        tasks = asyncio.gather(*(greedy.metered(step(greedy, number)) for number in range(40)))
        while not tasks.done():
            await asyncio.sleep(0)
            counts.append(len(done) - sum(counts))
        assert (done, max(counts)) == ([*range(40)], steps)

    asyncio.run(case())


def test_the_wait_for_time_has_a_deadline(monkeypatch):
    monkeypatch.setattr(limits, "HTTP_TURN_SECONDS", 0.01)

    async def case():
        gate = make_gate(slow := Slow())
        gate.budget.client("client a").charge(100.0)
        status, _, content = await ask(gate, authorization="Bearer a")
        assert (status, "share of the gateway's time" in content["error"], slow.served) == (503, True, 0)

    asyncio.run(case())


def test_a_flood_of_rejections_is_spread_out(monkeypatch):
    monkeypatch.setattr(budget, "monotonic", lambda: 5.0)
    client = budget.Budget().client("a")
    delays = [client.count_rejection() for _ in range(2000)]
    assert (delays[40], delays[150], delays[-1]) == pytest.approx((0.0, 1.0, 10.0), abs=0.02)


@pytest.mark.parametrize(("name", "must_wait"), [("alone", True), ("newcomer", False)])
def test_only_a_lone_client_pays_for_time_without_the_core(monkeypatch, name, must_wait):
    clock = [0.0]
    monkeypatch.setattr(budget, "thread_time", lambda: 0.0)
    monkeypatch.setattr(budget, "monotonic", lambda: clock[-1])

    async def case():
        shared = budget.Budget()
        shared.client("alone").charge(0.0)
        clock.append(10.0)
        shared.client(name).run_slice(clock.append, 12.0)
        pausing = asyncio.create_task(shared.client(name).pause())
        await asyncio.sleep(0)
        assert pausing.cancel() is must_wait

    asyncio.run(case())
