"""Routes the queries of a read-only transaction that may run at a replica."""

from __future__ import annotations

from raylite.protocol.query import ANY_REPLICA, Answer, Failure, Mode
from raylite.router.query.ports import DatabaseRoute
from raylite.router.query.read import ReadRequest
from raylite.router.query.rollback import rollback_after


class SnapshotRequest(ReadRequest):
    """Sends the first query as a session's read, and the later ones to the replica that has answered it."""

    def _actors_on(self, route: DatabaseRoute) -> list[str]:
        replica = self._query.replica
        if replica == ANY_REPLICA:
            return route.actors_nearest_first
        if replica in route.live_actors or replica in route.actors_nearest_first:
            return [replica]
        return [route.primary]  # it reports the transaction as lost, unless it is a gateway

    def _wants_nearby_replica(self) -> bool:
        return self._query.replica == ANY_REPLICA

    def _handle_final_response(self, answer: Answer | Failure) -> None:
        query = self._query
        may_be_open_elsewhere = self._attempt_count > 1 or query.mode is Mode.ROLLBACK
        if query.replica == ANY_REPLICA and may_be_open_elsewhere and isinstance(answer, Answer):
            self._roll_back_except_at(answer.served_by)
        super()._handle_final_response(answer)

    def _roll_back_except_at(self, holder: str) -> None:
        """Free the snapshots of hedged attempts. Their idle timeout would keep a busy replica's slots full."""
        actors = self._actors_to_try_in_order()
        if holder not in actors:  # a gateway has made the attempts
            return
        send = self._routing_state.transport.send_if_connected
        for actor in actors:
            if actor != holder and (reply := send(actor, rollback_after(self._query))) is not None:
                reply.add_done_callback(lambda reply: reply.cancelled() or reply.exception())
