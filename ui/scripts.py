"""Runs the text of the SQL editor. No transaction stays open afterwards."""

from __future__ import annotations

from collections.abc import Sequence

from raylite.client.execution.results import Result
from raylite.client.sync import Database, Session
from raylite.policies.session import ALWAYS_PRIMARY
from raylite.protocol.errors import Error, NotAllowed, ParameterError, PartlyApplied
from raylite.protocol.sql.splitting import split_sql_statements
from raylite.protocol.sql.tokens import first_word, tokens
from raylite.protocol.wording import count_with_noun

_BLOCK_ADVICE = "Run BEGIN, the statements and COMMIT or ROLLBACK together, each with a semicolon."


def run_sql(database: Database, sql: str, *, explain: bool = False) -> tuple[list[Result], str]:
    """Run SQL on the primary. A statement outside BEGIN and COMMIT commits by itself.

    Return the statements' results, and the bookmark of a database state that includes their writes.
    """
    texts = [*split_sql_statements(sql)]
    if not texts:
        return [], ""
    if explain:
        if len(texts) > 1:
            raise ParameterError("a query plan needs exactly one statement", "Select the statement.")
        texts = [f"EXPLAIN QUERY PLAN {texts[0]}"]
    session = database.with_session(ALWAYS_PRIMARY)
    results: list[Result] = []
    finished = 0
    has_written = False
    for block in _split_into_blocks(texts):
        try:
            found = _run_block(database, session, block)
        except Error as error:
            if not has_written:
                raise
            kept = f"The {count_with_noun(finished, 'statement')} before this part of the script ran."
            cause = str(error) if error.may_have_applied else error.summary
            raise PartlyApplied(type(error).__name__, cause, kept) from error
        results += found
        finished += len(block)
        has_written |= _control_word(block[-1]) != "ROLLBACK" and any(one.meta.changed_db for one in found)
    return results, session.bookmark


def has_rollback(sql: str) -> bool:
    """Return whether a script undoes some of the changes that its results report."""
    return any(first_word(one) == "ROLLBACK" for one in split_sql_statements(sql))


def _control_word(text: str) -> str:
    """Return BEGIN, COMMIT, ROLLBACK, SAVEPOINT for any use of a savepoint, or "" for other statements."""
    word = first_word(text)
    if word not in ("BEGIN", "COMMIT", "END", "ROLLBACK"):
        return "SAVEPOINT" if word in ("SAVEPOINT", "RELEASE") else ""
    rest = {one.text.upper() for one in tokens(text)} - {word, ";", "TRANSACTION"}
    if word == "ROLLBACK" and "TO" in rest:
        return "SAVEPOINT"
    # SQLite never sees this statement, so a missing semicolon would silently drop the next one.
    if rest - {"DEFERRED", "IMMEDIATE", "EXCLUSIVE"}:
        raise NotAllowed(f"other text after {word}", _BLOCK_ADVICE)
    return "COMMIT" if word == "END" else word


def _split_into_blocks(texts: Sequence[str]) -> list[list[str]]:
    """Return the transactions, and the runs of statements between them. Raise if a transaction is incomplete."""
    blocks: list[list[str]] = [[]]
    is_open = False
    for text in texts:
        word = _control_word(text)
        if word and is_open == (word == "BEGIN"):
            raise NotAllowed(
                f"{first_word(text)} {'inside' if is_open else 'outside'} a transaction", _BLOCK_ADVICE
            )
        if word == "BEGIN":
            blocks.append([])
            is_open = True
        blocks[-1].append(text)
        if word in ("COMMIT", "ROLLBACK"):
            blocks.append([])
            is_open = False
    if is_open:
        raise NotAllowed("BEGIN without COMMIT", _BLOCK_ADVICE)
    return [one for one in blocks if one]


def _run_block(database: Database, session: Session, block: Sequence[str]) -> list[Result]:
    words = [*map(_control_word, block)]
    if len(block) == 1:
        return [session.execute(block[0])]
    if words[0] != "BEGIN":
        results = database.exec("".join(block))
        session.execute("SELECT 1")  # for the bookmark
        return results
    body = block[1:-1]
    if words[-1] == "COMMIT" and "SAVEPOINT" not in words:  # one request, which a read token may send too
        return session.batch(body) if body else []
    with session.transaction() as transaction:
        results = [transaction.execute(one) for one in body]
        if words[-1] == "ROLLBACK":
            transaction.rollback()
    return results
