"""Runs a script with its own transactions, for `raylite execute` and the web UI. None stays open afterwards."""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import Final

from raylite.actors.sqlite.authorizer import parse_setting
from raylite.actors.sqlite.control import COMMIT, ROLLBACK, Action, Control, parse_control
from raylite.client.execution.parameters import build_validated_statement
from raylite.client.execution.results import Result, results_from_response
from raylite.client.sync import Session
from raylite.integrations.dbapi.pragmas import PragmaSettings, parse_if_pragma
from raylite.protocol.errors import Error, NotAllowed, PartlyApplied
from raylite.protocol.query import Mode
from raylite.protocol.sql.splitting import split_sql_statements
from raylite.protocol.wording import count_with_noun
from raylite.runtime.platform.machine import boottime

_BLOCK_ADVICE: Final = "Run BEGIN, the statements and COMMIT or ROLLBACK together, each with a semicolon."


@dataclass
class _Block:
    """A transaction, or the statements between two transactions.

    Attributes:
        settings: The PRAGMAs that earlier blocks have left in effect. The server resets them after each block.
        body: The statements, without the BEGIN and the COMMIT or ROLLBACK.
    """

    settings: list[str]
    begin: Control | None = None
    end: Control | None = None
    body: list[str] = field(default_factory=list)
    has_savepoints: bool = False


class Script:
    """A checked script. The constructor raises `Invalid` if a transaction is malformed or incomplete.

    Attributes:
        statements: All statements.
        has_rollback: Whether the script undoes some of the changes that its results report.
    """

    def __init__(self, sql: str) -> None:
        self.statements = [*split_sql_statements(sql)]
        self.has_rollback = False
        self._blocks = [block := _Block([])]
        settings = PragmaSettings()
        for text in self.statements:
            is_open = block.begin is not None
            if (control := parse_control(text)) is None:
                block.body.append(text)
                if pragma := parse_if_pragma(text):
                    settings.try_run_on_client(pragma, in_transaction=is_open)
                elif not is_open:
                    settings.on_transaction_end()
                continue
            if is_open == (control.action is Action.BEGIN):
                where = "inside" if is_open else "outside"
                raise NotAllowed(f"{control.action} {where} a transaction", _BLOCK_ADVICE)
            self.has_rollback |= control.action in (Action.ROLLBACK, Action.ROLLBACK_TO)
            if control.savepoint is not None:
                block.body.append(text)
                block.has_savepoints = True
                continue
            if is_open:
                block.end = control
                settings.on_transaction_end()
            block = _Block([*settings.changed_pragma_sql_by_name.values()], None if is_open else control)
            self._blocks.append(block)
        if block.begin:
            raise NotAllowed("BEGIN without COMMIT", _BLOCK_ADVICE)
        for block in self._blocks if len(self._blocks) > 1 else ():
            if block.begin is None and all(map(parse_setting, block.body)):
                # These settings are for other blocks. Outside a transaction, the server would refuse them as useless.
                block.begin = Control(Action.BEGIN, is_read_only=True)

    def run(self, session: Session, timeout: float | None = None) -> list[Result]:
        """Run the script up to its first error. A statement outside a transaction commits by itself.

        The session must read from the primary.
        """
        results: list[Result] = []
        finished = 0
        has_written = False
        for block in self._blocks:
            try:
                found = _run_block(session, block, timeout) if block.body else []
            except Error as error:
                if not has_written:
                    raise
                kept = f"The {count_with_noun(finished, 'statement')} before this part of the script ran."
                cause = str(error) if error.may_have_applied else error.summary
                raise PartlyApplied(type(error).__name__, cause, kept) from error
            results += found[len(block.settings) :]
            finished += len(block.body) + (2 if block.end else 0)
            has_written |= block.end != ROLLBACK and any(one.meta.changed_db for one in found)
        return results


def _run_block(session: Session, block: _Block, timeout: float | None) -> list[Result]:
    texts = [*(f"{one};" for one in block.settings), *block.body]
    if block.begin is None:
        if len(texts) == 1:
            return [session.execute(texts[0], timeout=timeout)]
        began = boottime()
        script = build_validated_statement(Mode.SCRIPT, "".join(texts))
        answer = session._answer([script], mode=Mode.SCRIPT, timeout=timeout)
        return results_from_response(answer, (boottime() - began) * 1000, 1)
    if block.end == COMMIT and not (block.has_savepoints or block.settings or block.begin.is_read_only):
        return session.batch(texts, timeout=timeout)  # one request, which a read token may send too
    with session.transaction(read_only=block.begin.is_read_only) as transaction:
        results = [transaction.execute(one, timeout=timeout) for one in texts]
        if block.end == ROLLBACK:
            transaction.rollback()
    return results
