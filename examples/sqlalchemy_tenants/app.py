"""A FastAPI service with a database for each tenant. It has no login, to stay short. See docs/guides/sqlalchemy.md."""

import os
from collections.abc import AsyncIterator
from contextlib import suppress
from functools import lru_cache
from typing import Annotated

from fastapi import Depends, FastAPI, HTTPException, Path, Request, Response
from sqlalchemy import exc, select
from sqlalchemy.ext.asyncio import AsyncEngine, AsyncSession, create_async_engine
from sqlalchemy.orm import DeclarativeBase, Mapped, mapped_column

import raylite
from raylite.sqlalchemy import get_bookmark

DATABASES = os.environ["RAYLITE_URL"] + "/db"
Tenant = Annotated[str, Path(pattern="^[a-z0-9]{1,40}$")]
app = FastAPI()


class Base(DeclarativeBase):
    """The models, which need no column for the tenant."""


class Note(Base):
    """A line of text."""

    __tablename__ = "notes"
    id: Mapped[int] = mapped_column(primary_key=True)
    body: Mapped[str]


@lru_cache(maxsize=1000)
def engine_of(tenant: str) -> AsyncEngine:
    """Return the tenant's engine, whose reads may use the nearest replica."""
    return create_async_engine(f"raylite+aio{DATABASES}/tenant-{tenant}?consistency=first-unconstrained")


async def open_session(tenant: Tenant, request: Request) -> AsyncIterator[AsyncSession]:
    """Provide a session that sees this user's earlier writes."""
    engine = engine_of(tenant).execution_options(bookmark=request.cookies.get(f"raylite-{tenant}"))
    try:
        async with AsyncSession(engine) as session:
            yield session
    except exc.OperationalError as error:
        if isinstance(error.orig.__cause__, raylite.DatabaseNotFound):
            raise HTTPException(404) from error
        raise


Session = Annotated[AsyncSession, Depends(open_session)]


@app.put("/{tenant}")
def sign_up(tenant: Tenant) -> None:
    """Create a tenant as a fork of the migrated template."""
    with suppress(raylite.DatabaseExists):
        raylite.connect(f"{DATABASES}/template").fork(f"tenant-{tenant}")


@app.post("/{tenant}/notes")
async def add_note(tenant: Tenant, body: str, session: Session, response: Response) -> None:
    """Add a note, and give the user the bookmark of its commit."""
    session.add(Note(body=body))
    await session.commit()
    response.set_cookie(f"raylite-{tenant}", get_bookmark(session), httponly=True)


@app.get("/{tenant}/notes")
async def list_notes(session: Session) -> list[str]:
    """Return the tenant's notes."""
    return [*await session.scalars(select(Note.body).order_by(Note.id))]
