"""Print the results of `raylite execute`: rows as a table, CSV or similar, or JSON in Cloudflare D1's format."""

from __future__ import annotations

import math
from collections.abc import Mapping

import msgspec

from raylite.cli.printing import output
from raylite.cli.printing.progress import console, stderr_console
from raylite.cli.printing.rendering import print_query_result, sqlite_value_to_json
from raylite.client.execution.cursors import RowStream
from raylite.client.execution.results import Meta, Result
from raylite.protocol.query import Value
from raylite.protocol.wording import count_with_noun


class ResultPrinter:
    """Prints the result of each statement of `raylite execute`, and then a summary.

    Attributes:
        output_mode: A key of `rendering.OUTPUT_MODES`, or None to print one JSON document at the end.
            That document cannot take streamed results.
        statement_count: The number of statements that ran.
        changed_row_count: The number of rows that the statements changed.
    """

    def __init__(self, mode: str | None, *, headers: bool) -> None:
        self.output_mode = mode
        self._shows_headers = headers
        self.statement_count = self.changed_row_count = 0
        self._last_meta: Meta | None = None
        self._json_results: list[dict[str, object]] = []

    def add_result(self, result: Result | RowStream) -> None:
        """Print a statement's rows, or keep them for the final JSON output. A streamed result is closed afterwards."""
        self.statement_count += 1
        self.changed_row_count += result.meta.changes
        self._last_meta = result.meta
        if isinstance(result, RowStream):
            assert self.output_mode is not None, "the JSON document needs whole results"
            with result:
                print_query_result(
                    result.columns, result.rows(), console.file, self.output_mode, headers=self._shows_headers
                )
        elif self.output_mode is None:
            self._json_results.append(_result_as_json(result))
        else:
            print_query_result(
                result.columns, result.rows, console.file, self.output_mode, headers=self._shows_headers
            )

    def add_merged_result(self, result: Result, errors: Mapping[str, str]) -> None:
        """Add the rows of many databases. The JSON output also gets the error of each database that failed."""
        if self.output_mode is None:
            self._json_results.append(_result_as_json(result) | {"success": not errors, "errors": errors})
        elif len(result.columns) > 1:  # some database has answered
            self.add_result(result)

    def finish(self, bookmark: str = "", summary: str = "") -> None:
        """Print the collected results in JSON mode, or the counts of statements and changed rows in other modes.

        `bookmark`, the log position that the statements saw, is also printed unless it is "". `summary` replaces the
        counts.
        """
        if self.output_mode is None:
            output.print_json(
                [one | ({"bookmark": bookmark} if bookmark else {}) for one in self._json_results]
            )
            return
        # In the other modes, standard output is data for a program.
        target = console if self.output_mode == "table" and self._shows_headers else stderr_console
        if summary:
            target.print(summary)
        elif (meta := self._last_meta) is not None:
            done = (
                f"{count_with_noun(self.statement_count, 'statement')}, "
                f"{count_with_noun(self.changed_row_count, 'row')} changed"
            )
            target.print(f"{done}, served by {meta.served_by} ({meta.served_by_region})")
        if bookmark:
            target.print(f"bookmark: {bookmark}", soft_wrap=True)


def _json_value_keeping_infinity(value: Value) -> Value | msgspec.Raw:
    """Return a value for JSON encoding. An infinite number becomes raw JSON, because msgspec would write null."""
    return (
        msgspec.Raw(sqlite_value_to_json(value)) if isinstance(value, float) and math.isinf(value) else value
    )


def _result_as_json(result: Result) -> dict[str, object]:
    document: dict[str, object] = {
        "results": [
            {name: _json_value_keeping_infinity(value) for name, value in row.items()}
            for row in result.results
        ],
        "success": True,
        "meta": msgspec.to_builtins(result.meta),
    }
    if len(set(result.columns)) < len(result.columns):
        document |= {
            "columns": result.columns,
            "rows": [[*map(_json_value_keeping_infinity, row)] for row in result.rows],
        }
        output.print_note(
            'Warning: some columns share a name, so "results" holds only the last of them. '
            'Use "columns" and "rows" to get every column.'
        )
    return document
