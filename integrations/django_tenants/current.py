"""The current tenant, and the blocks that choose it."""

from __future__ import annotations

from functools import partial
from typing import Final

from raylite.integrations.django_tenants.blocks import Block, open_blocks
from raylite.integrations.django_tenants.deferred import BlockOrDecorator
from raylite.integrations.django_tenants.visit import Visit
from raylite.protocol.errors.name_rules import is_database_id
from raylite.protocol.names import checked_database_name

TEMPLATE: Final = "_template"
"""Stands for the template. It is not a valid name, so no request can ask for it."""


_default = Visit(None)


def set_default_tenant(name: str | None) -> None:
    """Choose the tenant outside all blocks. Only tests have one, because Django's test cases run queries there."""
    global _default  # noqa: PLW0603 - it applies to all threads
    _default = Visit(name)


def default_visit() -> Visit:
    """Return the visit outside all blocks."""
    return _default


def current_visit() -> Visit:
    """Return the visit of the innermost block."""
    return blocks[0].visit if (blocks := open_blocks.get()) else _default


def enclosing_visits() -> list[Visit]:
    """Return the visits of all blocks around the caller, innermost first."""
    return [*(one.visit for one in open_blocks.get()), _default]


def visiting(name: str | None, *, is_request: bool = False) -> Block:
    """Begin a visit, or continue an enclosing one to the same tenant, so that its transaction covers the block."""
    outer = next((one for one in enclosing_visits() if one.name == name and _can_continue(one)), None)
    return Block(outer) if outer else Block(Visit(name, is_request=is_request), ends_visit=True)


def _can_continue(visit: Visit) -> bool:
    """A stream or task can outlast its request. Its blocks start at the primary again, except in a transaction."""
    is_going_on = not visit.has_ended or any(map(visit.in_transaction, [*visit.states]))
    return visit.name is not None and is_going_on


def checked_tenant_name(name: str) -> str:
    """Return a valid name, or raise `InvalidName`. Unlike a database's name, it may be a UUID."""
    return name if is_database_id(name) else checked_database_name(name)


def tenant(name: str | None) -> BlockOrDecorator[None]:
    """Send a block's queries to a tenant's database. It works in async code, and blocks can be nested.

    As a decorator, it covers a function, a coroutine or a generator, and the rendering or streaming of a response that
    the function returns.

    Args:
        name: The tenant's name, which takes the place of the `*` in the database's `NAME`. With None, the block has no
            tenant on purpose, and uses the cache of the pages that have none.

    Raises:
        InvalidName: The name has other characters than ASCII letters, digits, `-` and `_`.
        NoTenant: A generator enters the block, which would reach its consumer. Decorate the generator.
    """
    return BlockOrDecorator(partial(visiting, None if name is None else checked_tenant_name(name)), None)


def template() -> BlockOrDecorator[None]:
    """Send the block's queries to the template, for example to add rows that every new tenant gets."""
    return BlockOrDecorator(partial(visiting, TEMPLATE), None)


def current_tenant() -> str | None:
    """Return the name of the current tenant, `"_template"` for the template, or None."""
    return current_visit().name
