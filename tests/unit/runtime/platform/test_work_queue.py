import asyncio

from raylite.policies.backoff import Backoff
from raylite.protocol.errors import Unreachable
from raylite.runtime.platform.work_queue import WorkQueue


async def settle():
    for _ in range(100):
        await asyncio.sleep(0)


def test_errors_are_listed_until_a_retry_succeeds():
    async def work(name):
        if name in failing:
            raise Unreachable("the bucket", "it is down")

    async def main():
        queue = WorkQueue(asyncio.create_task)
        lane = queue.lane("{} could not move", work, 2, Backoff(1e-9, 1e-9))
        for name in failing:
            lane.add(name)
        await settle()
        first, *others, last = queue.problem_messages
        assert first.startswith("db0 could not move: ")
        assert "it is down" in first
        assert (len(others), last.endswith("(2 more are being retried)")) == (8, True)
        failing.clear()
        await settle()
        assert (queue.problem_messages, lane.pending) == ([], {})

    failing = [f"db{number}" for number in range(12)]
    asyncio.run(main())


def test_name_that_is_added_during_its_attempt_runs_once_more():
    async def main():
        async def work(name):
            began.append(name)
            await release.wait()

        began, release = [], asyncio.Event()
        lane = WorkQueue(asyncio.create_task).lane("{}", work, 2, Backoff(1e-9, 1e-9))
        for name in "aabcca":
            lane.add(name)
            await settle()
        assert began == ["a", "b"]
        release.set()
        await settle()
        assert sorted(began) == ["a", "a", "b", "c"]

    asyncio.run(main())


def test_job_is_reported_from_its_second_failure_until_it_succeeds():
    async def main():
        async def work():
            if is_failing:
                raise Unreachable("the bucket", "it is down")

        queue, seen = WorkQueue(asyncio.create_task), []
        job = queue.every(3600.0, work, "could not look")
        for is_failing in (True, False, True, True, False):  # noqa: B007 - `work` reads it
            job.run_soon()
            await settle()
            seen.append(queue.problem_messages)
        assert seen == [[], [], [], ["could not look: the bucket: it is down"], []]

    asyncio.run(main())
