"""Sets the routing policy of all clients."""

from __future__ import annotations

import cloudpickle

from raylite.client.lifecycle import init
from raylite.client.process import process
from raylite.policies.routing import RoutingPolicy
from raylite.protocol.system import ROUTING_ACTOR_NAME
from raylite.router.background import background
from raylite.runtime.ports import rpc
from raylite.runtime.ports.actors import RoutingActorMethods


def set_routing_policy(policy: RoutingPolicy | None) -> None:
    """Set the routing policy, which chooses the replica or primary that serves a session's queries, for all clients.

    raylite sends the policy to the clients with cloudpickle. A client that cannot unpickle the policy issues a
    `RuntimeWarning` and uses the default policy.

    Args:
        policy: An object whose method `rank(caller_region, candidates)` returns some or all of the candidates, best
            first. Each candidate has the attributes `actor`, `region`, `round_trip_ms`, `lag_ms`, `alive` and
            `primary`. None restores the default policy, which prefers the nearest candidate.

    Raises:
        Unreachable: The routing actor, which distributes the policy to the clients, did not respond.

    Example:
        ```python
        class LeastLag:
            def rank(self, caller_region, candidates):
                return sorted(candidates, key=lambda one: (not one.alive, one.lag_ms or 0))


        raylite.set_routing_policy(LeastLag())
        ```
    """
    init()
    pickled = b"" if policy is None else cloudpickle.dumps(policy)
    background.run(
        rpc.make_actor_proxy(RoutingActorMethods, process.peers.call, ROUTING_ACTOR_NAME).set_policy(pickled)
    )
