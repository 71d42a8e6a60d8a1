"""How a user names a node, and when raylite has another node to go to."""

from __future__ import annotations

import pytest

from raylite.policies.placement.draining import NodeIdentifiers, has_usable_node_after_drain, resolve_node_id
from raylite.protocol.errors import InvalidName
from raylite.protocol.system import Node

NODES = [
    NodeIdentifiers("ab12", "10.0.0.1", "Head"),
    NodeIdentifiers("ab34", "10.0.0.2", "db"),
    NodeIdentifiers("db56", "10.0.0.3", "twin"),
    NodeIdentifiers("cd78", "10.0.0.3", "twin"),
    NodeIdentifiers("ee90", "10.0.0.2", "db", alive=False),
]


@pytest.mark.parametrize(
    ("text", "node"),
    [
        ("ab12", "ab12"),
        ("AB3", "ab34"),
        ("10.0.0.2", "ab34"),
        ("head", "ab12"),
        ("db", "ab34"),
        ("ee", "ee90"),
    ],
)
def test_node_is_found_by_id_prefix_address_or_host_name(text, node):
    assert resolve_node_id(text, NODES) == node


@pytest.mark.parametrize(
    ("text", "reason"),
    [("ab", "2 nodes match"), ("twin", "cd78, db56"), ("", "no Ray node"), ("10.0.0", "no Ray node")],
)
def test_unknown_or_ambiguous_node_is_refused(text, reason):
    with pytest.raises(InvalidName, match=reason):
        resolve_node_id(text, NODES)


@pytest.mark.parametrize(
    ("other", "is_enough"),
    [
        (Node("b", "r"), True),
        (Node("b", "r", draining=True), False),
        (Node("b", "r", storage_opt_in_label=False), False),
    ],
)
@pytest.mark.parametrize("held", [("a",), ("a", "b")])
def test_other_node_must_be_one_that_raylite_may_use(other, is_enough, held):
    assert has_usable_node_after_drain([Node("a", "r"), other], held, ("a",)) is is_enough


def test_unlabelled_node_is_no_substitute_for_the_last_labelled_one():
    assert not has_usable_node_after_drain(
        [Node("a", "r", storage_opt_in_label=True), Node("b", "r")], ("a",), ("a",)
    )
