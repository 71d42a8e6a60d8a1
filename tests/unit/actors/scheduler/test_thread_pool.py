import asyncio

import pytest

from raylite.actors.scheduler.job import ThreadJob
from raylite.actors.scheduler.thread_pool import DatabaseJobState, ThreadPool


def test_database_leaves_the_batches_only_after_two_slow_jobs_in_a_row():
    async def main():
        pool = ThreadPool(
            "test",
            lambda: None,
            pytest.fail,
            slow_jobs=1,
            blocked_seconds=0.01,
            skip_wait_after_seconds=0,
            batches_jobs=True,
        )
        tenant, batched = DatabaseJobState(pytest.fail), []
        for is_slow in True, False, True, True, False, False:
            pool._slow_job_seconds = -1 if is_slow else 1000
            done = asyncio.get_running_loop().create_future()
            pool.start_job(tenant, ThreadJob(lambda: None, done.set_result, None), True)
            batched.append(bool(pool._next_batch))
            await done
        await pool.stop()
        assert batched == [True, True, True, True, False, True]

    asyncio.run(main())
