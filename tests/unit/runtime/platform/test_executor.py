"""The thread pool that outlives the main thread."""

from __future__ import annotations

import threading

import pytest

from raylite.runtime.platform.executor import DaemonThreadPoolExecutor


def test_calls_run_concurrently_up_to_the_limit() -> None:
    barrier = threading.Barrier(3, timeout=10)

    def meet(_: int) -> int:
        barrier.wait()
        return threading.get_ident()

    with DaemonThreadPoolExecutor(3, "test") as executor:
        assert len(set(executor.map(meet, range(9)))) == 3


def test_an_error_reaches_the_future_and_the_thread_survives() -> None:
    with DaemonThreadPoolExecutor(1, "test") as executor:
        assert isinstance(executor.submit(int, "x").exception(10), ValueError)
        assert executor.submit(int, "1").result(10) == 1


def test_shutdown_cancels_queued_calls_and_rejects_new_ones() -> None:
    release = threading.Event()
    with DaemonThreadPoolExecutor(1, "test") as executor:
        executor.submit(release.wait, 10)
        queued = executor.submit(int)
        executor.shutdown(wait=False, cancel_futures=True)
        release.set()
        assert queued.cancelled()
        with pytest.raises(RuntimeError):
            executor.submit(int)
