"""Observes and disturbs the operations of a registry in this process."""

from functools import partial

from raylite.actors.registry.registry import Registry
from raylite.runtime.ports.registry import ListEntries
from raylite.runtime.ports.rpc import operation_in_call


def intercept(monkeypatch, kind, replacement):
    """Have `replacement(perform, operation)` take the operations of a class. `perform` is the real dispatch."""
    original = Registry.perform

    async def perform(registry, operation):
        if isinstance(operation, kind):
            return await replacement(partial(original, registry), operation)
        return await original(registry, operation)

    monkeypatch.setattr(Registry, "perform", perform)


def request_name(method, arguments):
    """Return the id of the operation in a call, or else the method's name."""
    operation = operation_in_call(arguments)
    return operation.operation_id() if operation else method


async def all_entries(registry, **options):
    """Return the entries of all databases, sorted by name."""
    return [*(await registry.perform(ListEntries("", "", 1_000_000), **options)).entries]
