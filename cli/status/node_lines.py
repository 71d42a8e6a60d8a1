"""The part of `raylite status` that lists the Ray nodes that raylite uses."""

from __future__ import annotations

from rich.text import Text

from raylite.client.monitoring.wording import to_printable_single_line
from raylite.policies.placement.node_report import HeldNode, NodeReport
from raylite.protocol.wording import count_with_noun


def format_node_report(report: NodeReport) -> list[Text]:
    """Return the lines of `raylite status` that list the Ray nodes that raylite uses, with warnings and hints.

    A cluster of one node is listed only if the node has a warning.
    """
    lines: list[Text] = []
    if report.unused or len(report.held) > 1 or any(node.warning for node in report.held):
        total = count_with_noun(len(report.held) + report.unused, "node")
        lines.append(Text(f"raylite holds {len(report.held):,} of {total}:"))
        for node in report.held:
            lines.append(
                Text(
                    f"  {_format_node_id_and_location(node)}: {node.reason}, "
                    f"{count_with_noun(len(node.actors), 'actor')}"
                )
            )
            if node.warning:
                lines.append(Text(f"    {node.warning}", style="yellow"))
    return [*lines, *map(Text, report.hints)]


def _format_node_id_and_location(node: HeldNode) -> str:
    return to_printable_single_line(
        f"{node.id[:8]} ({node.address}, {node.region}{', head' if node.head else ''})"
    )
