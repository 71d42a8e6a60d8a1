"""A notes service with a database for each tenant. It needs only raylite-client and FastAPI.

    RAYLITE_URL=http://127.0.0.1:8787 RAYLITE_TOKEN=... uvicorn --app-dir examples/saas app:app

The token needs the `admin` scope for all databases. See docs/guides/tenants.md.
"""

import hashlib
import hmac
import os
import secrets
import sqlite3
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from functools import cache
from pathlib import Path
from typing import Annotated

from fastapi import Body, Depends, FastAPI, HTTPException, Request
from fastapi.responses import JSONResponse
from fastapi.security import HTTPBasic, HTTPBasicCredentials

import raylite
from raylite import migrations

DATABASES = f"{os.environ['RAYLITE_URL'].rstrip('/')}/db"
MIGRATIONS = Path(__file__).with_name("migrations")
FREE_PLAN = raylite.DatabaseLimits(max_bytes=1_000_000)

Login = Annotated[HTTPBasicCredentials, Depends(HTTPBasic())]
Text = Annotated[str, Body(embed=True, max_length=100_000)]


@cache
def accounts() -> raylite.Database:
    """Return the database that says which login owns which tenant database."""
    database = raylite.connect(
        f"{DATABASES}/accounts", create=True, limits=raylite.DatabaseLimits(protected=True)
    )
    database.execute(
        "CREATE TABLE IF NOT EXISTS accounts (name TEXT PRIMARY KEY, tenant TEXT, password_hash TEXT)"
    )
    return database


@asynccontextmanager
async def lifespan(_: FastAPI) -> AsyncIterator[None]:
    """Migrate all tenants before the new code serves. Several workers may do this at once."""
    report = await migrations.apply_all_async(f"{DATABASES}/tenant-*", MIGRATIONS)
    if report.failed:
        raise RuntimeError(f"Some tenants were not migrated: {report.failed}")
    yield


app = FastAPI(lifespan=lifespan)


@app.exception_handler(raylite.Error)
def database_error(_: Request, error: raylite.Error) -> JSONResponse:
    """Respond without raylite's message, which is written for the operator."""
    if isinstance(error, raylite.StatementError) and error.code == sqlite3.SQLITE_FULL:
        return JSONResponse({"detail": "Your plan's storage is full."}, 402)
    if isinstance(error, raylite.StatementError | raylite.Unauthorized):
        raise error  # the service's own SQL or token is at fault
    return JSONResponse({"detail": type(error).__name__}, error.http_status)


def hash_password(password: str, tenant: str) -> str:
    """Hash a password, with the tenant's random name as the salt."""
    return hashlib.scrypt(password.encode(), salt=tenant.encode(), n=2**14, r=8, p=1).hex()


def authenticate(login: Login) -> str:
    """Return the name of the caller's database."""
    found = accounts().execute("SELECT tenant, password_hash FROM accounts WHERE name = ?", [login.username])
    for tenant, stored in found:
        if hmac.compare_digest(str(stored), hash_password(login.password, str(tenant))):
            return str(tenant)
    raise HTTPException(401, "Wrong name or password.", {"www-authenticate": "Basic"})


def open_tenant(login: Login) -> raylite.Database:
    """Open the caller's database. All handles share the process's HTTP connections."""
    return raylite.connect(f"{DATABASES}/{authenticate(login)}")


Tenant = Annotated[raylite.Database, Depends(open_tenant)]


@app.put("/account")
def sign_up(login: Login) -> dict[str, str]:
    """Create an account, and return a token with which the tenant can read its own database.

    Every step is safe to repeat, so a client that gets no response sends the request again.
    """
    if not 0 < len(login.username) <= 100 or len(login.password) < 8:
        raise HTTPException(422, "Use a name of up to 100 characters, and a password of at least 8.")
    new = f"tenant-{secrets.token_hex(12)}"
    account = [login.username, new, hash_password(login.password, new)]
    accounts().execute("INSERT INTO accounts VALUES (?, ?, ?) ON CONFLICT DO NOTHING", account)
    tenant = authenticate(login)  # only the owner of the name gets further
    url = f"{DATABASES}/{tenant}"
    migrations.apply(raylite.connect(url, create=True, limits=FREE_PLAN), MIGRATIONS)
    created = raylite.create_token(tenant, "read", url, replace=True)
    return {"url": url, "token": created.token}


@app.delete("/account", status_code=204)
def delete_account(login: Login) -> None:
    """Delete the database, which ends its token. The login goes last, so that the request can be repeated."""
    tenant = authenticate(login)
    raylite.delete_database(f"{DATABASES}/{tenant}", missing_ok=True)
    accounts().execute("DELETE FROM accounts WHERE name = ? AND tenant = ?", [login.username, tenant])


@app.post("/notes")
def add_note(db: Tenant, body: Text) -> dict[str, int]:
    """Store a note."""
    return {"id": db.execute("INSERT INTO notes (body) VALUES (?)", [body]).meta.last_row_id}


@app.get("/notes")
def list_notes(db: Tenant) -> list[dict[str, object]]:
    """Return the newest notes."""
    return [dict(row) for row in db.execute("SELECT * FROM notes ORDER BY id DESC LIMIT 100")]


@app.delete("/notes")
def delete_notes(db: Tenant) -> dict[str, str]:
    """Delete all notes, and return a bookmark for `/undo`."""
    session = db.with_session("first-primary")
    (last,) = session.execute("SELECT max(id) FROM notes")[0]
    before = session.bookmark
    session.execute("DELETE FROM notes WHERE id <= ?", [last])  # a later note is not in the bookmark's state
    return {"bookmark": before}


@app.post("/undo")
def undo(db: Tenant, bookmark: Text) -> dict[str, str]:
    """Restore the tenant's whole database, and return a bookmark that undoes the restore."""
    restored = db.restore(bookmark)
    migrations.apply(db, MIGRATIONS)  # the restored state may have an earlier schema
    return {"bookmark": restored.undo}


@app.get("/usage")
def usage(db: Tenant) -> raylite.Usage:
    """Return the tenant's queries, rows and size."""
    return db.usage(since="30 days ago")
