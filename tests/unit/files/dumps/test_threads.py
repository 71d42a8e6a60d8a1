"""A cancelled transfer waits for its thread before it closes or removes the thread's file."""

import asyncio
import threading
from unittest.mock import AsyncMock, Mock

import pytest
from starlette.requests import Request

from raylite.files.transfers import run_on_thread
from raylite.gateway.http import imports
from raylite.gateway.http.budget import TICKET_KEY
from raylite.gateway.http.transfers import ImportExportDirectory


class Blocked:
    """A function that blocks its thread while the task that started it is cancelled."""

    def __init__(self, result=None):
        self.result, self.entered, self.released = result, threading.Event(), threading.Event()

    def __call__(self, *arguments):
        self.entered.set()
        assert self.released.wait(30)
        return self.result

    async def outlasts_cancellation(self, coroutine):
        task = asyncio.create_task(coroutine)
        assert await asyncio.to_thread(self.entered.wait, 30)
        for _ in range(20):
            task.cancel()
            await asyncio.sleep(0)
        waited = not task.done()
        self.released.set()
        with pytest.raises(asyncio.CancelledError):
            await task
        return waited


def test_transfer_waits_for_its_thread_when_cancelled_repeatedly():
    work = Blocked()
    assert asyncio.run(work.outlasts_cancellation(run_on_thread(work)))


def test_spool_waits_for_the_thread_that_creates_its_folder(tmp_path):
    spool = ImportExportDirectory(tmp_path / "spool")
    spool._allocate_path = work = Blocked()
    assert asyncio.run(work.outlasts_cancellation(spool.allocate_file_path("shop")))


@pytest.mark.parametrize("step", ["open", "write"])
def test_upload_closes_its_file_after_the_thread_ends(step):
    upload, closed_after_release = Mock(), []
    file = upload.path.open.return_value
    work = Blocked(file)
    setattr(upload.path if step == "open" else file, step, work)
    file.close = lambda: closed_after_release.append(work.released.is_set())

    async def receive():
        return {"type": "http.request", "body": b"SELECT 1;"}

    request = Request({"type": "http", "headers": [], TICKET_KEY: Mock()}, receive)
    assert asyncio.run(work.outlasts_cancellation(imports._receive_upload(request, upload, AsyncMock())))
    assert closed_after_release == [True]
