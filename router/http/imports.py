"""The `import` endpoint. The client uploads a file, and the database's primary applies it in one transaction.

An upload may take an hour. A file whose import is not started is removed an hour after its last use. A
started import runs to its end even if no client polls it. Its outcome is kept for an hour after the last
poll, or until another import needs its slot.
"""

from __future__ import annotations

import asyncio
import hashlib
import time
from pathlib import Path
from typing import Final

import msgspec
from starlette.requests import Request
from starlette.responses import Response

from raylite.actors.platform import threads
from raylite.actors.storage.spool import translated
from raylite.policies import limits
from raylite.policies.catalogue import DatabaseEntry
from raylite.policies.features.transfer import UNNAMED
from raylite.policies.tokens import Scope
from raylite.router.client.database import AsyncDatabase
from raylite.router.features.files.transfer.moving import ImportedFile, Watch
from raylite.router.http.endpoints import BASE, DATABASE, Endpoints
from raylite.router.http.envelope import Answered, answered
from raylite.router.http.error_text import error_text
from raylite.router.http.guard import Guard, Rule, audited
from raylite.router.http.jobs import Job, Kept, Spool
from raylite.router.http.models import Account, ImportBody, ImportState, Ingest, Init, Name, Poll, UploadPlace
from raylite.router.http.ports import Management
from raylite.router.http.reading import Rejected, base_of, blocks_of, parts_of, plain_name

_ACT: Final = "import"
_FILES: Final = "/d1-uploads"
_GONE: Final = "The file may have been applied. Check the database before you start a new import."
_BLOCK_BYTES: Final = 1 << 20
"""The amount of an upload that one job on a thread writes to the file."""


class Applied(msgspec.Struct, frozen=True):
    """The result of a completed import, with its total duration."""

    file: ImportedFile
    duration_ms: float


class Upload:
    """One import, from its `init` request until it is forgotten.

    Attributes:
        etag: The MD5 that the uploaded file must have.
        is_receiving: Whether the file is being uploaded now.
        is_uploaded: Whether the whole file has arrived with the right MD5.
        job: The job that applies the file, once it has started.
    """

    def __init__(self, entry: DatabaseEntry, etag: str, path: Path, spool: Spool) -> None:
        self.entry, self.etag, self.path, self._spool = entry, etag, path, spool
        self.writing = self.ready = False
        self.job: Job[Applied] | None = None

    @property
    def busy(self) -> bool:
        """Whether the file is being uploaded or applied."""
        return self.writing or (self.job is not None and not self.job.task.done())

    @property
    def spare(self) -> bool:
        """Whether the import has ended. It is then kept only so that a client can poll for its outcome."""
        return self.job is not None and self.job.task.done()

    @property
    def seconds(self) -> float:
        """How long the import waits for its upload or its `ingest` request, or keeps its outcome."""
        return limits.HTTP_FILE_SECONDS

    def drop(self) -> None:
        """Remove the file, unless a running upload or import uses it. That task then removes the file."""
        if not self.busy:
            self._spool.remove(self.path)


class Imports:
    """The endpoints that upload, start and poll imports."""

    def __init__(self, management: Management, guard: Guard, spool: Spool) -> None:
        self._management, self._guard, self._spool = management, guard, spool
        self._kept: Kept[Upload] = Kept("import", _GONE)

    def add_to(self, endpoints: Endpoints) -> None:
        """Register the import endpoints."""
        rule, answers = Rule(Scope.ADMIN, _ACT, refusals_only=True), Answered[ImportState | UploadPlace]
        endpoints.add("POST", f"{DATABASE}/import", self.import_database, rule, answers)
        place, put = f"{_FILES}/{{key}}", Rule(None, most=0)
        endpoints.add("PUT", place, self.put_upload, put, signed=True, bytes_in="application/octet-stream")

    def close(self) -> None:
        """Forget all imports, and remove the files that are not in use."""
        self._kept.clear()

    async def import_database(
        self, request: Request, account: Account, database: Name, body: ImportBody
    ) -> Response:
        """Prepare, start or poll the import of a file.

        The `init` action returns an upload URL. After the upload, `ingest` applies the file in one transaction, and
        `poll` reports the progress. If the same file is already uploaded and waiting, `init` starts its import
        instead. Requires the `admin` scope.
        """
        entry = await self._management.lookup(plain_name(database))
        match body:
            case Poll():
                return answered(await self._poll(entry, body))
            case Ingest():
                key = body.filename
            case Init():
                found = self._waiting(entry, body.etag)
                if found is None:
                    return answered(await self._place(entry, body, base_of(request)))
                key = found
        return answered(await self._ingest(entry, key, body.etag, await self._guard.who(request)))

    async def put_upload(self, request: Request, key: str) -> Response:
        """Upload the file for an import.

        Send the file as the request body to the `upload_url` that `init` returned. The URL requires no token.
        The response has the file's MD5 in the `ETag` header.
        """
        upload = self._kept.get(key)
        if upload.writing or upload.job is not None:
            raise Rejected(
                400,
                "the file cannot be uploaded, because another upload of it is in flight or its import has started.",
            )
        upload.writing, upload.ready = True, False
        try:
            await _receive(request, upload)
            upload.ready = True
        finally:
            try:
                if not upload.ready:
                    await threads.run(lambda: upload.path.unlink(missing_ok=True))
            finally:
                upload.writing = False
        self._kept.touch(key)
        return Response(headers={"etag": f'"{upload.etag}"'})

    async def _place(self, entry: DatabaseEntry, body: Init, base: str) -> dict[str, str]:
        path = await self._spool.place()
        key = self._kept.add(lambda: Upload(entry, body.etag.lower(), path, self._spool))
        return {"filename": key, "upload_url": f"{base.rstrip('/')}{BASE}{_FILES}/{key}"}

    def _waiting(self, entry: DatabaseEntry, etag: str) -> str | None:
        """Return the key of an uploaded file with this database and etag whose import has not started, or None."""

        def waits(one: Upload) -> bool:
            same = (one.entry.database_id, one.etag) == (entry.database_id, etag.lower())
            return same and one.ready and one.job is None

        return self._kept.find(waits)

    async def _ingest(self, entry: DatabaseEntry, key: str, etag: str, who: str) -> dict[str, object]:
        """Start the import and return its state. A repeated request does not start it again."""
        database = await self._management.open(entry.database_id)
        upload = self._of(entry, key)
        if upload.etag != etag.lower():
            raise Rejected(400, "the etag differs from the etag of the `init` request. Nothing was applied.")
        # Do not await until the job is set. Otherwise a new upload could replace the file in between.
        if upload.job is None:
            if not upload.ready:
                raise Rejected(
                    400,
                    "the file has not been uploaded. Nothing was applied. Upload it to `upload_url` first.",
                )
            upload.job = self._spool.begin(lambda watch: _apply(database, upload, who, watch))
        return await self._state(upload, upload.job, key)

    async def _poll(self, entry: DatabaseEntry, body: Poll) -> dict[str, object]:
        upload = self._of(entry, body.current_bookmark)
        if upload.job is None:
            raise Rejected(400, "the import has not started. Send the `ingest` action before `poll`.")
        return await self._state(upload, upload.job, body.current_bookmark)

    async def _state(self, upload: Upload, job: Job[Applied], key: str) -> dict[str, object]:
        await job.wait()
        self._kept.touch(key)
        problem = None if job.error is None else error_text(job.error)
        state: dict[str, object] = {
            "success": True,
            "type": "import",
            "status": job.status,
            "at_bookmark": key,
            "messages": job.messages(),
            "errors": [] if problem is None else [problem],
            "error": problem,
        }
        if job.status == "complete":
            state["result"] = _result(job.task.result())
        return state

    def _of(self, entry: DatabaseEntry, key: str) -> Upload:
        found = self._kept.get(key)
        if found.entry.database_id != entry.database_id:
            raise Rejected(404, "the import belongs to another database.")
        return found


async def _receive(request: Request, upload: Upload) -> None:
    """Write the request body to the upload's file. Raises `Rejected` on a timeout or a wrong MD5."""
    digest = hashlib.md5(usedforsecurity=False)

    def write(block: bytes) -> None:
        digest.update(block)
        file.write(block)

    with translated(upload.path):
        file = await threads.run(lambda: upload.path.open("wb"), discard=lambda opened: opened.close())
        try:
            async with asyncio.timeout(limits.HTTP_FILE_SECONDS):
                async for block in blocks_of(parts_of(request, limits.HTTP_UPLOAD_BYTES), _BLOCK_BYTES):
                    await threads.run(write, block)
        except TimeoutError:
            raise Rejected(
                408,
                f"the upload did not finish within {limits.HTTP_FILE_SECONDS:g} s. Upload the file again.",
            ) from None
        finally:
            await threads.run(file.close)
    if digest.hexdigest() != upload.etag:
        raise Rejected(
            400,
            f"the MD5 of the uploaded file is {digest.hexdigest()}, but the `init` request announced {upload.etag}. "
            "Upload the file again.",
        )


async def _apply(database: AsyncDatabase, upload: Upload, who: str, watch: Watch) -> Applied:
    """Have the primary apply the uploaded file, and then remove the file."""
    began = time.perf_counter()
    try:
        with audited(who, _ACT, upload.entry.name):
            found = await database.import_file(upload.path, name=UNNAMED, progress=watch)
    finally:
        await asyncio.to_thread(upload.path.unlink, missing_ok=True)
    return Applied(found, 1000 * (time.perf_counter() - began))


def _result(applied: Applied) -> dict[str, object]:
    file = applied.file
    meta = {
        "served_by": file.served_by,
        "served_by_region": file.region.upper(),
        "served_by_primary": True,
        "duration": applied.duration_ms,
        "changes": file.changes,
        "last_row_id": file.last_row_id,
        "changed_db": True,
        "size_after": file.size_after,
        "rows_read": file.rows_read,
        "rows_written": file.changes,
    }
    return {"final_bookmark": file.bookmark, "num_queries": file.statements, "meta": meta}
