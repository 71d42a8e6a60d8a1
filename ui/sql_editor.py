"""The SQL editor, which completes the names of tables and columns and follows the page's colour scheme."""

# pyright: reportUnknownMemberType=false, reportUnknownVariableType=false
# NiceGUI leaves parts of its types open.

from __future__ import annotations

import json
from collections.abc import Callable
from typing import Final

import apsw
from nicegui import ui

from raylite.protocol.sql.tokens import quote_identifier
from raylite.ui.table_sql import BoundSql, DatabaseOrPastState, fetch_rows, list_tables

MAX_COMPLETED_COLUMNS: Final = 10_000
# Views are left out, because one view of a dropped table would fail the whole query.
_COLUMNS_SQL: Final = """SELECT j.value, c.name FROM json_each(?) AS j
CROSS JOIN pragma_table_xinfo(j.value) AS c LIMIT ?"""
_SET_UP_JS: Final = r"""async (id, storageKey) => {
  const {EditorState, EditorView, Prec, StateEffect, keymap, syntaxTree} = await import("nicegui-codemirror");
  const element = getElement(id), editor = await element.editorPromise;
  const dark = matchMedia("(prefers-color-scheme: dark)");
  dark.onchange = () => element.setTheme(dark.matches ? "githubDark" : "githubLight");
  dark.onchange();
  const autocomplete = (context) => {
    const word = context.matchBefore(/[\p{L}\p{N}_]*/u), text = context.state.doc.toString().toLowerCase();
    const token = syntaxTree(context.state).resolveInner(context.pos, -1).name;
    if (/String|Comment|Quoted|Number/.test(token) || !(word.text || context.explicit)) return null;
    const wantsTable = context.matchBefore(/\b(from|join|into|update|table)\s+[\p{L}\p{N}_]*/iu);
    const options = (window.sqlCompletions ?? []).filter(
      (one) => one.type === "table" || (!wantsTable && text.includes(one.detail.toLowerCase())));
    return {from: word.from, options};
  };
  // Each browser tab keeps its own text, and a new tab starts with the latest one.
  try {
    const kept = sessionStorage.getItem(storageKey) ?? localStorage.getItem(storageKey);
    if (kept !== null) editor.dispatch({changes: {from: 0, to: editor.state.doc.length, insert: kept}});
  } catch {}
  const keep = (update) => {
    if (!update.docChanged) return;
    try {
      for (const storage of [sessionStorage, localStorage]) storage.setItem(storageKey, update.state.doc.toString());
    } catch {}  // the storage is full or turned off
  };
  window.chosenSql = () => {
    const {state} = editor, selected = state.selection.ranges.filter((range) => !range.empty);
    return selected.length ? selected.map(({from, to}) => state.sliceDoc(from, to)).join("\n") : state.doc.toString();
  };
  const run = () => (element.$emit("sql-submitted", chosenSql()), true);
  editor.dispatch({effects: StateEffect.appendConfig.of([
    EditorState.languageData.of(() => [{autocomplete}]),
    EditorView.updateListener.of(keep),
    Prec.highest(keymap.of([{key: "Mod-Enter", run}, {key: "Ctrl-Enter", run}])),
  ])});
  editor.dom.style.visibility = "visible";
}"""


def add_sql_editor(text: str, database_id: str, run: Callable[[str], object]) -> None:
    """Add an editor whose text the browser keeps. Ctrl+Enter calls `run` with the selection, or else all text."""
    editor = ui.codemirror(text, language="SQLite", theme="githubLight", line_wrapping=True)
    editor.classes("w-full h-40 shrink-0").on("sql-submitted", lambda event: run(event.args))
    ui.run_javascript(f"({_SET_UP_JS})({editor.id}, {json.dumps(f'raylite-sql:{database_id}')})")


def pass_sql_on_click(button: ui.button, run: Callable[[str], object]) -> None:
    """Make a button call `run` with the editor's selection, or else all of its text."""
    button.on(
        "click", lambda event: run(event.args), js_handler="() => window.chosenSql && emit(chosenSql())"
    )


def read_completions(source: DatabaseOrPastState) -> list[dict[str, object]]:
    """Return the names of a database's tables, views and columns, as CodeMirror completions."""
    kinds = list_tables(source)
    tables = json.dumps([name for name, kind in kinds.items() if kind == "table"])
    columns = fetch_rows(source, BoundSql(_COLUMNS_SQL, (tables, MAX_COMPLETED_COLUMNS)))
    return [
        *(_completion(name, "table", kind) for name, kind in kinds.items()),
        *(_completion(str(name), "column", str(table)) for table, name in columns),
    ]


def offer_completions(completions: list[dict[str, object]]) -> None:
    """Send completions to the page's editor. It offers a column once the text names the column's table."""
    ui.run_javascript(f"window.sqlCompletions = {json.dumps(completions)}")


def _completion(name: str, kind: str, detail: str) -> dict[str, object]:
    sql = name if name.isidentifier() and name.upper() not in apsw.keywords else quote_identifier(name)
    return {"label": name, "apply": sql, "type": kind, "detail": detail, "boost": 50}
