"""Spans of queries, as OpenTelemetry's SDK gets them. In a process of its own: tracing is on for all of one, or off."""

from __future__ import annotations

import asyncio
import os
import subprocess
import sys
from pathlib import Path
from typing import Any

import msgspec

LEAST_NS = 1000
"""Two clocks are read one after the other."""


def test_a_query_is_traced_from_its_caller_to_sqlite_and_its_followers(tmp_path: Path) -> None:
    command = [sys.executable, "-m", "tests.services.actors.primary.test_tracing", str(tmp_path)]
    environment = {**os.environ, "PYTHONPATH": os.pathsep.join(sys.path)}
    done = subprocess.run(command, env=environment, capture_output=True, timeout=60, check=False)
    assert done.returncode == 0, done.stderr.decode()
    spans: list[dict[str, Any]] = msgspec.json.decode(done.stdout)
    (request,) = [one for one in spans if one["name"] == "request"]
    write, read = [one for one in spans if one["parent"] == request["id"]]
    assert (write["name"], read["name"]) == ("INSERT shop", "SELECT shop")
    assert read["attributes"]["db.query.text"] == "SELECT a FROM t"
    for client, wanted in ((write, {"SQLite", "confirmed by followers"}), (read, {"SQLite"})):
        (server,) = [one for one in spans if one["parent"] == client["id"]]
        inner = [one for one in spans if one["parent"] == server["id"]]
        assert {one["name"] for one in inner} == wanted
        for one in inner:
            assert server["start"] - LEAST_NS <= one["start"] <= one["end"] <= server["end"] + LEAST_NS
    assert {one["trace"] for one in spans} == {request["trace"]}


def main() -> None:
    from opentelemetry import trace
    from opentelemetry.sdk.trace import TracerProvider
    from opentelemetry.sdk.trace.export import SimpleSpanProcessor
    from opentelemetry.sdk.trace.export.in_memory_span_exporter import InMemorySpanExporter
    from tests.services.system_cases import running
    from tests.support.driver import Driver

    exported, provider = InMemorySpanExporter(), TracerProvider()

    async def scenario() -> None:
        async with running(Path(sys.argv[1])) as system:
            replica = system.start_replica("weur")
            while (await replica.status()).state != "serving":
                await asyncio.sleep(0.01)
            session = Driver(system).database().with_session()
            provider.add_span_processor(SimpleSpanProcessor(exported))
            trace.set_tracer_provider(provider)
            with trace.get_tracer("test").start_as_current_span("request"):
                await session.prepare("INSERT INTO t (a) VALUES (1)").run()
                await session.prepare("SELECT a FROM t").all()

    asyncio.run(scenario())
    found = [
        {
            "name": one.name,
            "id": one.context.span_id if one.context else 0,
            "trace": f"{one.context.trace_id:x}" if one.context else "",
            "parent": one.parent.span_id if one.parent else 0,
            "start": one.start_time,
            "end": one.end_time,
            "attributes": dict(one.attributes or {}),
        }
        for one in exported.get_finished_spans()
    ]
    sys.stdout.buffer.write(msgspec.json.encode(found))


if __name__ == "__main__":
    main()
