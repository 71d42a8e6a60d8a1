"""Keeps followers off new nodes that cannot read cold storage.

A new follower's log starts where the others' logs are compacted. It counts as a copy of the database, which is true
only if its node can read the rest from cold storage.
"""

from __future__ import annotations

from collections.abc import Sequence
from functools import partial

from raylite.actors.cluster import nodes
from raylite.actors.startup import cold_location
from raylite.protocol.errors import Error
from raylite.protocol.system import REGION_OF_UNLABELLED_NODES, Node, Settings, SystemRecord


def find_refusals(settings: Settings, record: SystemRecord, candidates: Sequence[Node]) -> dict[str, str]:
    """Return the reason and advice for each node that cannot read the stores of its region, by node id. Blocks."""
    if not settings.cold:
        return {}
    failed = dict[str, str]()
    found = nodes.run_on_nodes(candidates, partial(_find_own_problem, settings, record), failed)
    problems = {
        one.id: (found | failed).get(one.id, "the check did not finish in time") for one in candidates
    }
    return {node: problem for node, problem in problems.items() if problem}


def _find_own_problem(settings: Settings, record: SystemRecord) -> str:
    for store in settings.cold_stores_used_in(nodes.own_region_label() or REGION_OF_UNLABELLED_NODES):
        try:
            cold_location.check_readable(store.cold, record)
        except Error as error:
            return f"{error.summary}. {store.move_advice}"
    return ""
