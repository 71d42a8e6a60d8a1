"""The interactive prompt: editing, highlighting, and the status line of a transaction."""

from __future__ import annotations

import math
from collections.abc import Callable
from typing import Final, TextIO

import apsw
from prompt_toolkit import PromptSession
from prompt_toolkit.document import Document
from prompt_toolkit.formatted_text import StyleAndTextTuples
from prompt_toolkit.formatted_text.utils import split_lines
from prompt_toolkit.key_binding import KeyBindings, KeyPressEvent
from prompt_toolkit.lexers import Lexer
from prompt_toolkit.output import create_output
from prompt_toolkit.styles import Style

from raylite.cli.shell import printer
from raylite.cli.shell.completion import ShellCompleter
from raylite.cli.shell.connection import TransactionState
from raylite.cli.shell.history import OwnerOnlyHistoryFile, history_path
from raylite.cli.shell.interpreter import ShellInterpreter
from raylite.cli.shell.script import is_input_ready_to_run
from raylite.protocol.sql.tokens import TokenKind, tokens

_PROMPT_MARKS_BY_TRANSACTION_STATE: Final = {
    TransactionState.NONE: "",
    TransactionState.OPEN: "*",
    TransactionState.LOST: "!",
}
_DOT_COMMANDS_TYPED_WITHOUT_DOT: Final = {"exit": ".quit", "quit": ".quit", "help": ".help"}
_STATUS_LINE_REFRESH_SECONDS: Final = 0.5
# The named colors follow the terminal's theme, whether it is light or dark.
_PROMPT_STYLE: Final = Style.from_dict(
    {
        "prompt": "bold",
        "sql-keyword": "ansicyan",
        "sql-string": "ansigreen",
        "sql-blob": "ansigreen",
        "sql-number": "ansimagenta",
        "sql-comment": "ansibrightblack italic",
    }
)


def run_prompt_loop(shell: ShellInterpreter, screen: TextIO) -> None:
    """Prompt for commands on `screen` and run them, until `.quit` or Ctrl-D."""
    printer.print_note(
        f"Connected to {shell.connection.database.name}. End SQL with a semicolon. Enter .help for help."
    )
    session: PromptSession[str] = PromptSession(
        lambda: (
            f"{shell.connection.database.name}"
            f"{_PROMPT_MARKS_BY_TRANSACTION_STATE[shell.connection.transaction_state]}> "
        ),
        multiline=True,
        prompt_continuation=lambda width, _line, wraps: ("" if wraps else "...> "[-width:]).rjust(width),
        key_bindings=_build_key_bindings(),
        history=OwnerOnlyHistoryFile(history_path(), printer.print_warning),
        completer=ShellCompleter(lambda: shell.connection.database),
        complete_while_typing=False,
        complete_in_thread=True,
        lexer=_SqlLexer(),
        style=_PROMPT_STYLE,
        output=create_output(screen),
    )
    while not shell.has_quit:
        in_transaction = shell.connection.transaction_state is not TransactionState.NONE
        session.bottom_toolbar = (lambda: _transaction_status_line(shell)) if in_transaction else None
        # The application reads its refresh interval when it starts, and an idle prompt needs no timer.
        session.refresh_interval = _STATUS_LINE_REFRESH_SECONDS if in_transaction else 0
        try:
            text = session.prompt()
            shell.run_typed_input(_dot_command_for_bare_word(text) or text)
        except KeyboardInterrupt:
            continue
        except EOFError:
            return


def _transaction_status_line(shell: ShellInterpreter) -> str:
    if shell.connection.transaction_state is TransactionState.OPEN:
        seconds = math.ceil(shell.connection.seconds_until_automatic_rollback)
        return f" Transaction open. Other writes wait. Automatic rollback in {seconds} s."
    cause = "was rolled back" if shell.connection.transaction_lost_error else "timed out and was rolled back"
    return f" The transaction {cause}. Enter ROLLBACK; to continue."


def _dot_command_for_bare_word(text: str) -> str | None:
    return _DOT_COMMANDS_TYPED_WITHOUT_DOT.get(text.strip().removesuffix(";").lower())


def _build_key_bindings() -> KeyBindings:
    keys = KeyBindings()

    @keys.add("enter")
    def enter(event: KeyPressEvent) -> None:
        buffer = event.current_buffer
        if buffer.complete_state is not None and buffer.complete_state.current_completion is not None:
            buffer.complete_state = None
        elif is_input_ready_to_run(buffer.text) or _dot_command_for_bare_word(buffer.text):
            buffer.validate_and_handle()
        else:
            buffer.newline(copy_margin=False)  # an indent would change a string that spans lines

    @keys.add("escape", "enter")
    def insert_line(event: KeyPressEvent) -> None:
        event.current_buffer.newline(copy_margin=False)

    return keys


class _SqlLexer(Lexer):
    """A SQL highlighter. It uses the tokenizer that also splits statements, so an unclosed quote is visible."""

    def lex_document(self, document: Document) -> Callable[[int], StyleAndTextTuples]:
        text = document.text
        end = 0
        fragments: StyleAndTextTuples = []
        for token in () if text.lstrip().startswith(".") else tokens(text, comments=True):
            is_keyword = token.kind is TokenKind.WORD and token.text.upper() in apsw.keywords
            style = f"class:sql-{'keyword' if is_keyword else token.kind}"
            fragments += [("", text[end : token.start]), (style, token.text)]
            end = token.end
        lines = list(split_lines([*fragments, ("", text[end:])]))
        return lambda number: lines[number] if number < len(lines) else []
