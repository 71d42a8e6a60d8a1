"""Forms that change a schema. Each shows its SQL before it runs."""

# pyright: reportUnknownMemberType=false, reportUnknownVariableType=false
# NiceGUI leaves parts of its types open.

from __future__ import annotations

from collections.abc import Sequence
from typing import Final, NamedTuple

from nicegui import ui

from raylite.client.sync import Database
from raylite.protocol.errors import ParameterError
from raylite.protocol.sql.tokens import quote_identifier
from raylite.ui.dialogs import FormDialog
from raylite.ui.edits import PendingEdits
from raylite.ui.location import Location
from raylite.ui.parts import INPUT_FIELD_STYLE_PROPS, add_warning, show_error


class _Change(NamedTuple):
    """A statement whose placeholders are the form's fields, and the placeholder of the table to show afterwards.

    `removes_name` says that unsaved edits could no longer find their table or column.
    """

    template: str
    warning: str = ""
    shows: str = "table"
    removes_name: bool = False


CREATE_TABLE: Final = "Create table"
SCHEMA_CHANGES: Final = {
    CREATE_TABLE: _Change("CREATE TABLE {name} ({definitions})", shows="name"),
    "Add column": _Change("ALTER TABLE {table} ADD COLUMN {name} {type}"),
    "Rename column": _Change("ALTER TABLE {table} RENAME COLUMN {column} TO {name}", removes_name=True),
    "Drop column": _Change(
        "ALTER TABLE {table} DROP COLUMN {column}", "This deletes the column's values.", removes_name=True
    ),
    "Create index": _Change("CREATE INDEX {name} ON {table} ({column})"),
    "Rename table": _Change("ALTER TABLE {table} RENAME TO {name}", shows="name", removes_name=True),
    "Drop table": _Change(
        "DROP TABLE {table}", "This deletes all of the table's rows.", shows="", removes_name=True
    ),
}
_SQL_FIELDS: Final = {
    "definitions": ("Columns", "id INTEGER PRIMARY KEY"),
    "type": ("Type and constraints", "TEXT"),
}
"""The label and first value of each field that holds SQL. All other fields hold names, which are quoted."""


async def change_schema(
    database: Database, title: str, table: str, columns: Sequence[str], edits: PendingEdits
) -> Location | None:
    """Ask for the details of one of `SCHEMA_CHANGES`, and apply it. Return what to show next, or None on cancel."""
    change = SCHEMA_CHANGES[title]
    if change.removes_name and table in edits.tables:
        show_error(f"{table} has unsaved changes. Save or discard them in the Tables tab first.")
        return None
    fields: dict[str, ui.input | ui.select] = {}

    def entered() -> dict[str, str]:
        values = {key: str(one.value or "") for key, one in fields.items()}
        if "name" in values:
            values["name"] = values["name"].strip()
        return {"table": table} | values

    def build_sql() -> str:
        return change.template.format_map(
            {key: one if key in _SQL_FIELDS else quote_identifier(one) for key, one in entered().items()}
        )

    def apply() -> Location:
        if "" in (entered().get("name"), entered().get("column")):
            raise ParameterError("a name is missing")
        database.execute(build_sql())
        return Location("schema", entered().get(change.shows))

    form = FormDialog(title)
    with form.fields:
        if "{column}" in change.template:
            fields["column"] = (
                ui.select([*columns], label="Column").props(INPUT_FIELD_STYLE_PROPS).classes("w-full")
            )
        for key, (label, value) in ({"name": ("Name", "")} | _SQL_FIELDS).items():
            if f"{{{key}}}" in change.template:
                fields[key] = form.add_input(label)
                fields[key].value = value
        preview = ui.label(build_sql()).classes("code w-full")
        add_warning(change.warning)
    for one in fields.values():
        one.on_value_change(lambda: preview.set_text(build_sql()))
    return await form.ask("Apply", apply, "negative" if change.warning else "primary")
