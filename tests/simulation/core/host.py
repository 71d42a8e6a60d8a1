"""The host of a primary: its own connections to followers, its heartbeats, and the real lease that they renew."""

from functools import partial

from tests.simulation.core.network import Link

from raylite.actors.host.followers import PING_INTERVAL_SECONDS
from raylite.protocol.replication import messages as m


class Host:
    """Unlike a real host, it does not order its messages with those on the primary's own connections."""

    def __init__(self, primary):
        self._primary = primary
        self._links, self._leases, self._commits = {}, {}, {}
        primary.every(PING_INTERVAL_SECONDS, self.send_heartbeats)

    def link(self, name):
        if name not in self._links:
            around = self._primary.around
            self._leases[name] = around.cores.held_host_lease()
            self._links[name] = Link(
                around.network, self._primary, partial(around.follower, name), lambda _: None, lambda: None
            )

    def announce_commit(self, name, position):
        self._commits[name] = {self._primary.core.database_id: position}

    def send_heartbeats(self):
        for name in self._links:
            self.send(name, [], None)

    def send(self, name, appends, answer):
        """Send a group, and return whether there was a connection."""
        self.link(name)
        primary, connection = self._primary, self._links[name].connection
        if connection is None:
            return False
        follower, sent_at = connection.acceptor, primary.now()
        message = m.AppendGroupRequest("", primary.name, appends, self._commits.pop(name, {}))

        def reply(group):
            connection.send(follower, partial(self.on_reply, name, sent_at, answer, group))

        connection.send(primary, partial(follower.receive_group, message, reply))
        return True

    def on_reply(self, name, sent_at, answer, group):
        lease = self._leases[name] = self._leases[name].after_reply(group.lease_generation, sent_at)
        for one in group.replies:
            answer(one, lease)
