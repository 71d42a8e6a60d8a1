"""Every operation has exactly one handler, which takes the message itself."""

from typing import get_type_hints

import pytest
from tests.services.actors.registry.world import run

from raylite.actors.registry.dispatch import Dispatcher, Needs, handles
from raylite.client.admin.by_registry import CLIENT_HANDLERS
from raylite.protocol import operations as ops
from raylite.runtime.ports.registry import Wake

OPERATIONS = {*ops.Operation.__subclasses__(), *ops.admin_operations()} - {ops.AdminOperation}


@pytest.fixture(scope="module")
def handlers(tmp_path_factory):
    found = {}

    async def case(world):
        found.update(world.now._dispatcher.handlers)

    run(tmp_path_factory.mktemp("registry"), case)
    return found


def test_each_operation_has_one_handler_in_the_registry_or_in_the_client(handlers):
    assert handlers.keys() | CLIENT_HANDLERS.keys() == OPERATIONS
    assert not handlers.keys() & CLIENT_HANDLERS.keys()


def test_each_handler_takes_its_operation_and_returns_its_result(handlers):
    for kind, function in (CLIENT_HANDLERS | {kind: one.method for kind, one in handlers.items()}).items():
        assert [*get_type_hints(function).values()][-2:] == [kind, kind.result_type()]
        assert isinstance(kind.effect, ops.Effect)


def test_replaced_system_refuses_every_change_by_a_user_except_a_revocation(handlers):
    changes = {kind for kind in ops.admin_operations() if kind.effect is not ops.Effect.READS}
    accepted = {kind for kind, one in handlers.items() if one.needs is not Needs.CURRENT_SYSTEM}
    assert changes & accepted == {ops.RevokeToken}


def test_second_handler_is_refused():
    class Waker:
        @handles(Wake, Needs.QUORUM)
        async def wake(self, operation): ...

    dispatcher = Dispatcher(None)
    dispatcher.register(Waker())
    with pytest.raises(TypeError, match="Wake has two handlers"):
        dispatcher.register(Waker())
