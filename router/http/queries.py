"""The `query` and `raw` endpoints, which run statements in one transaction and return a result for each."""

from __future__ import annotations

from collections.abc import Sequence
from functools import partial
from typing import Annotated, Final

from fastapi import Header
from starlette.requests import Request
from starlette.responses import Response

from raylite.policies.errors import Error, NotAllowed
from raylite.policies.tokens import Scope
from raylite.router.http.conversation import ROWS_AND_COLUMNS, Conversation, entries, weight
from raylite.router.http.counts import Counts
from raylite.router.http.endpoints import DATABASE, Endpoints
from raylite.router.http.envelope import Answered, answered, failed
from raylite.router.http.error_text import Refused, query_error_text
from raylite.router.http.guard import Rule
from raylite.router.http.models import Account, Batch, Name, QueryResult, RawResult, Sql
from raylite.router.http.ports import Authorizer, Databases, leave_to_query
from raylite.router.http.reading import aside, bearer, plain_name, unless_left
from raylite.router.http.requests import Entry, Group, groups_of

BOOKMARK: Final = "x-d1-bookmark"

Session = Annotated[
    str | None,
    Header(
        alias=BOOKMARK,
        description="Runs the query in a session. Send `first-primary`, `first-unconstrained`, or a bookmark from an "
        "earlier response. The response has the session's new bookmark in the same header. Without this header, the "
        "query runs on the primary.",
    ),
]


class Queries:
    """The `query` and `raw` endpoints."""

    def __init__(self, databases: Databases, authorizer: Authorizer, counts: Counts) -> None:
        self._databases, self._authorizer, self._counts = databases, authorizer, counts

    def add_to(self, endpoints: Endpoints) -> None:
        """Register the `query` and `raw` endpoints."""
        # READ admits read-only statements. A custom authorizer may grant WRITE without READ.
        rule = Rule(Scope.READ, alternatives=(Scope.WRITE,))
        endpoints.add("POST", f"{DATABASE}/query", self.query, rule, Answered[list[QueryResult]])
        endpoints.add("POST", f"{DATABASE}/raw", self.raw, rule, Answered[list[RawResult]])

    async def query(
        self, request: Request, account: Account, database: Name, body: Sql | Batch, session: Session = None
    ) -> Response:
        """Run SQL and return each row as an object.

        All statements run in one transaction, and the response has one result for each statement.
        Reads require the `read` scope, and writes require the `write` scope.
        """
        return await self._run(request, database, body, session, "")

    async def raw(
        self, request: Request, account: Account, database: Name, body: Sql | Batch, session: Session = None
    ) -> Response:
        """Run SQL and return each row as an array.

        All statements run in one transaction, and the response has one result for each statement.
        Reads require the `read` scope, and writes require the `write` scope.
        """
        return await self._run(request, database, body, session, ROWS_AND_COLUMNS)

    async def _run(
        self, request: Request, database: str, body: Sql | Batch, session: str | None, form: str
    ) -> Response:
        _, may_write = await leave_to_query(self._authorizer, bearer(request), plain_name(database))
        target = await self._databases.find(plain_name(database))
        sent = body.batch if isinstance(body, Batch) else [body]
        groups = await aside(partial(_singly, sent), sum(len(one.sql) for one in sent))
        conversation = Conversation(target, session, may_write=may_write)
        try:
            asked = await unless_left(request, conversation.ask(groups))
        except NotAllowed as error:
            return failed(Refused(query_error_text(error)), _headers(conversation))
        except Error as error:
            return failed(error, _headers(conversation))
        statements = [one.statements[0] for one in groups]
        self._counts.add(target.database_id, statements, asked.answer.results)
        headers = _headers(conversation)
        return await aside(lambda: answered(entries(asked, groups, form), headers), weight(asked))


def _singly(sent: Sequence[Sql]) -> list[Group]:
    """Return one group for each statement, so that each gets its own result. Raises `RefusedQuery`."""
    groups = groups_of([Entry(one.sql, one.params) for one in sent])
    return [Group((statement,)) for group in groups for statement in group.statements]


def _headers(conversation: Conversation) -> dict[str, str]:
    return {BOOKMARK: conversation.bookmark} if conversation.bookmark else {}
