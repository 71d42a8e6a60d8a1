"""Cores by name, a clock that moves when told, and the messages on their way between the cores.

The position `1/2` means epoch 1, sequence number 2. A scenario's commands include:

- `log 1/1 2/2 2/3*3 2/4{a,b,c}` defines the log entries after 1/1. `*3` splits an entry into three chunks, braces list
  the followers, and `2/2b` is an entry that conflicts with 2/2.
- `follower a at=1/2 committed=1/1` starts a follower. `replica`, `primary` and `leader` start the other roles.
- `p->a AppendRequest epoch=1 chunks=1/1` injects a message from `p` to `a`. `1/1~` is entry 1/1 with a flipped bit.
- `p->a`, `p->*` and `*->*` deliver pending messages. `drop` loses a message, and `again` duplicates it.
- `p propose 2/5`, `p lost a` and `a space no` send a local event to one process.
- `wait 0.5` advances time, and `show p a` prints the state of processes.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from fnmatch import fnmatchcase

import msgspec
from tests.scenarios import seats
from tests.scenarios.names import DATABASE, Entries, name_of
from tests.scenarios.script import Command

from raylite.actors.core import follower, leader, primary, replica
from raylite.actors.core.catch_up import FetchChunksFromFollower, ForwardChunksToLaggingPeer, SendResetLogBase
from raylite.actors.core.sending import SendAppend
from raylite.actors.core.takeover import SendPromiseRequest
from raylite.protocol.errors import Error
from raylite.protocol.replication import messages as m
from raylite.protocol.replication.chunk import parse_chunks_metadata

DELIVERIES = 1000


class Sent(msgspec.Struct, frozen=True):
    """A message on its way. about: the peer for which something is read, else empty."""

    sender: str
    receiver: str
    message: m.ReplicationMessage
    about: str = ""


class World:
    """Runs commands; what they print is what the cores do about them."""

    def __init__(self) -> None:
        self.entries, self.now = Entries(), 0.0
        self.cores: dict[str, seats.Core] = {}
        self._sent: list[Sent] = []
        self._informed: set[tuple[str, str]] = set()
        self._lines: list[str] = []

    def run(self, command: Command) -> list[str]:
        """The lines that a command prints."""
        self._lines = []
        try:
            self._run(command.name, command.words, command.options)
        except Error as error:
            self._lines.append(f"{command.name} raises {type(error).__name__}")
        return self._lines

    def _run(self, name: str, words: Sequence[str], options: Mapping[str, str]) -> None:
        match name, words:
            case "wait", [seconds]:
                self.now += float(seconds)
            case "log", [after, *texts]:
                self.entries.make(self.entries.positions[after], texts)
            case "show", names:
                states = [seats.state(self.cores[one], self.entries, self.now) for one in names]
                self._lines += [f"{one}: {text}" for one, text in zip(names, states, strict=True)]
            case (("follower" | "replica" | "primary" | "leader"), [one]):
                self._lose(one)
                self.cores[one] = seats.make(name, one, options, self.entries, self.now)
            case _, _ if "->" in name:
                sender, _, receiver = name.partition("->")
                self._wire(sender, receiver, words, options)
            case _, [verb, *rest]:
                if verb == "lost":
                    self._lose(name, rest[0])
                event = seats.event(self.cores[name], verb, rest, options, self.entries, self.now)
                self._carry_out(name, event)
            case _:
                raise ValueError(f"no such command: {name}")

    # Messages on their way

    def _wire(self, sender: str, receiver: str, words: Sequence[str], options: Mapping[str, str]) -> None:
        """Takes the next message, with `*` for a name all that there are; or hands one over that nobody sent."""
        match words:
            case ["drop"]:
                self._sent.remove(self._next(sender, receiver)[0])
            case ["again"]:
                self._hand(self._next(sender, receiver)[0])
            case [kind]:
                message = self.entries.message(kind, sender, receiver, options)
                self._hand(Sent(sender, receiver, message, options.get("for", "")))
            case _:
                for _ in range(DELIVERIES if "*" in sender + receiver else 1):
                    for sent in self._next(sender, receiver)[:1]:
                        self._sent.remove(sent)
                        self._hand(sent)

    def _next(self, sender: str, receiver: str) -> list[Sent]:
        return [
            one for one in self._sent if fnmatchcase(f"{one.sender}->{one.receiver}", f"{sender}->{receiver}")
        ]

    def _lose(self, one: str, other: str = "*") -> None:
        lost = [*self._next(one, other), *self._next(other, one)]
        self._sent = [sent for sent in self._sent if sent not in lost]
        self._informed.discard((one, other))

    def _send(self, sender: str, receiver: str, message: m.ReplicationMessage, about: str = "") -> None:
        suffix = f" for={about}" if about else ""
        self._lines.append(f"{sender}->{receiver} {self.entries.show(message)}{suffix}")
        if receiver in self.cores:
            self._sent.append(Sent(sender, receiver, message, about))

    # Messages that arrive, and effects

    def _hand(self, sent: Sent) -> None:
        core, message = self.cores[sent.receiver], sent.message
        match core:
            case follower.FollowerLog() if isinstance(message, m.FollowerRequest):
                self._carry_out(sent.receiver, core.receive(message, sent, self.now))
            case replica.ReplicaLog() if isinstance(message, m.AppendRequest):
                self._carry_out(sent.receiver, core.receive(message), sent.sender)
            case replica.ReplicaLog() if isinstance(message, m.ReplicaLogDiverged):
                self._carry_out(sent.receiver, core.on_log_diverged(message))
            case primary.PrimaryStateMachine() if isinstance(message, m.ReplicaSubscribeRequest):
                self._informed.discard((sent.receiver, sent.sender))
                self._carry_out(
                    sent.receiver, core.add_replica(sent.sender, message.commit_position, self.now)
                )
            case primary.PrimaryStateMachine() if isinstance(message, m.FollowerReply):
                self._carry_out(sent.receiver, self._answered(core, sent, message))
            case _:
                raise ValueError(f"{sent.receiver} takes no {message}")

    def _answered(
        self, core: primary.PrimaryStateMachine, sent: Sent, message: m.FollowerReply
    ) -> Sequence[primary.Effect]:
        if not sent.about:
            return core.on_reply(seats.peer_id(core, sent.sender), message, self.now)
        chunks = (
            parse_chunks_metadata(message.after_position, message.chunks)
            if isinstance(message, m.ReadChunksReply)
            else []
        )
        return core.on_fetch_reply(seats.peer_id(core, sent.about), message, chunks, self.now)

    def _carry_out(self, name: str, effects: Sequence[seats.Effect], executor: str = "") -> None:
        for effect in effects:
            match effect:
                case follower.SendReply(reply_to=Sent() as to):
                    self._send(name, to.sender, effect.message, to.about)
                case follower.ReadChunksAtJournalOffsets(reply_to=Sent() as to):
                    data = [self.entries.encoded(self.entries.show(chunk)) for chunk in effect.chunks]
                    answer = m.ReadChunksReply(
                        DATABASE,
                        effect.after_position,
                        data,
                        effect.last_entry_position,
                        effect.commit_position,
                    )
                    self._send(name, to.sender, answer, to.about)
                case replica.ReplyToLeader():
                    self._send(name, executor, effect.message)
                case SendPromiseRequest():
                    self._send(name, name_of(effect.member), effect.message)
                case (
                    SendAppend()
                    | ForwardChunksToLaggingPeer()
                    | FetchChunksFromFollower()
                    | SendResetLogBase()
                    | leader.NotifyReplicaOfDivergence()
                ):
                    self._replicator(name, effect)
                case _:
                    self._lines.append(f"{name}: {self.entries.show(effect)}")

    def _replicator(
        self,
        name: str,
        effect: SendAppend
        | ForwardChunksToLaggingPeer
        | FetchChunksFromFollower
        | SendResetLogBase
        | leader.NotifyReplicaOfDivergence,
    ) -> None:
        core = self.cores[name]
        assert isinstance(core, primary.PrimaryStateMachine)
        assert core.leader is not None
        to = seats.peer_name(core, effect.peer_id)
        match effect:
            case FetchChunksFromFollower():
                read = m.ReadChunksRequest(
                    DATABASE, effect.source_follower.incarnation, effect.after_position, 8 * 100
                )
                self._send(name, name_of(effect.source_follower), read, to)
            case SendResetLogBase():
                incarnation = effect.peer_id.partition("/")[2]
                rebase = m.ResetLogBaseRequest(
                    DATABASE, incarnation, effect.message_number, core.epoch, effect.new_log_base
                )
                self._send(name, to, rebase)
            case leader.NotifyReplicaOfDivergence():
                self._send(name, to, m.ReplicaLogDiverged(DATABASE, core.epoch))
            case ForwardChunksToLaggingPeer():
                self._send(name, to, self._append(core, to, effect, effect.chunks))
            case SendAppend():
                chunks = core.leader.chunk_window.chunks_in_range(
                    effect.first_chunk_ordinal, effect.end_chunk_ordinal
                )
                data = [self.entries.encoded(self.entries.show(chunk)) for chunk in chunks]
                self._send(name, to, self._append(core, to, effect, data))

    def _append(
        self,
        core: primary.PrimaryStateMachine,
        to: str,
        effect: SendAppend | ForwardChunksToLaggingPeer,
        chunks: Sequence[bytes],
    ) -> m.AppendRequest:
        assert core.leader is not None
        member = core.leader.peers[effect.peer_id].follower_member
        epochs: tuple[tuple[int, int], ...] = ()
        if member is None and core.log_history and (core.database_name, to) not in self._informed:
            self._informed.add((core.database_name, to))
            epochs = core.log_history.epoch_table
        return m.AppendRequest(
            DATABASE, member.incarnation if member else "", effect.message_number, core.epoch,
            core.primary_data_directory_id,
            effect.previous_position, list(chunks), effect.end_position, effect.commit_position, 0, epochs,
        )  # fmt: skip
