"""Sets the routing policy of all clients."""

from __future__ import annotations

import inspect

import cloudpickle

from raylite.client.lifecycle import init
from raylite.client.process import process
from raylite.policies.routing import RoutingPolicy
from raylite.protocol.errors import ParameterError
from raylite.protocol.system import ROUTING_ACTOR_NAME
from raylite.router.background import background
from raylite.runtime.ports import rpc
from raylite.runtime.ports.actors import RoutingActorMethods


def set_routing_policy(policy: RoutingPolicy | None) -> None:
    """Set the routing policy, which orders a database's replicas and primary for a session's reads, for all clients.

    raylite sends the policy to the clients with cloudpickle. If a client cannot unpickle it, or `rank` fails, that
    client uses the default order and issues a `RuntimeWarning`, and `raylite status` shows the error. A client keeps
    the result of `rank` for many reads. See
    [Write a routing policy](../guides/read-replication.md#write-a-routing-policy).

    Args:
        policy: An object whose method `rank(caller_region, candidates)` returns some or all of the candidates, best
            first. They arrive in the default order. Each has the attributes `actor`, `region`, `round_trip_ms`,
            `estimated`, `lag_ms` (None if unknown), `alive` and `primary`. None restores the default policy, which
            prefers the nearest candidate.

    Raises:
        ParameterError: `policy` has no such method, or cannot be pickled. The earlier policy stays.
        Unreachable: The routing actor, which distributes the policy to the clients, did not respond.

    Example:
        ```python
        class AtMostOneSecondBehind:
            def rank(self, caller_region, candidates):
                return [one for one in candidates if one.alive and (one.lag_ms or 0) <= 1000]


        raylite.set_routing_policy(AtMostOneSecondBehind())
        ```
    """
    pickled = b"" if policy is None else _pickle_policy(policy)
    init()
    background.run(
        rpc.make_actor_proxy(RoutingActorMethods, process.peers.call, ROUTING_ACTOR_NAME).set_policy(pickled)
    )


def _pickle_policy(policy: RoutingPolicy) -> bytes:
    advice = "Pass an instance of a class with `def rank(self, caller_region, candidates)`, or None for the default."
    try:
        inspect.signature(policy.rank).bind("enam", ())
    except (AttributeError, TypeError, ValueError) as error:
        raise ParameterError(f"{policy!r} is not a routing policy: {error}", advice) from None
    if inspect.iscoroutinefunction(policy.rank):
        raise ParameterError("the method `rank` of a routing policy cannot be `async`", advice)
    try:
        return bytes(cloudpickle.dumps(policy))
    except Exception as error:
        raise ParameterError(
            f"the routing policy cannot be pickled: {error}", "Keep only plain data in its attributes."
        ) from error
