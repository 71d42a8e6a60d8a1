"""Creates the state machines of a scenario, delivers events other than messages, and prints their state."""

from __future__ import annotations

from collections.abc import Mapping, Sequence

from tests.scenarios.names import DATABASE, Entries, member_of, members_of, name_of

from raylite.actors.core import follower, primary, replica
from raylite.actors.core.gate import QueryGate, ResponseAwaitingCommit
from raylite.actors.core.log import StoredLog
from raylite.actors.core.log_index import LogIndex
from raylite.actors.core.progress import follower_peer_id
from raylite.actors.core.sending import ReplicationFlowLimits
from raylite.actors.core.takeover import LogChosenAtTakeover
from raylite.protocol.bookmark import empty_log_bookmark
from raylite.protocol.errors import NotPrimary

Core = follower.FollowerLog | replica.ReplicaLog | primary.PrimaryStateMachine
Effect = follower.Effect | replica.Effect | primary.Effect
GIVEN = {
    "at": "0/0", "committed": "0/0", "members": "a,b,c", "epoch": "0", "promised": "0", "directory": "",
    "jitter": "0", "window": "800", "append": "800", "inflight": "800", "ahead": "0",
    "wrote": "no", "seen": "0/0", "until": "5", "since": "no", "recovered": "no", "on_demand": "no",
}  # fmt: skip


def make(kind: str, name: str, options: Mapping[str, str], entries: Entries, now: float) -> Core:
    """Create a state machine that starts now, at a position of the log."""
    given = {**GIVEN, **options}
    at, committed, epoch = (
        entries.positions[given["at"]],
        entries.positions[given["committed"]],
        int(given["epoch"]),
    )
    members = members_of(given["members"])
    match kind:
        case "follower":
            initial = None if given["members"] == "none" else members
            held = StoredLog(
                LogIndex(empty_log_bookmark(DATABASE), initial, entries.path(given["at"])), committed
            )
            incarnation, promised = member_of(name).incarnation, int(given["promised"])
            recovered = given["recovered"] == "yes"
            return follower.FollowerLog(
                DATABASE, incarnation, held, promised=promised, recovered=recovered, started=now
            )
        case "replica":
            return replica.ReplicaLog(DATABASE, at, epoch)
        case _:
            bounds = ReplicationFlowLimits(
                *(int(given[one]) for one in ("window", "append", "inflight", "ahead"))
            )
            jitter = float(given["jitter"])
            core = primary.PrimaryStateMachine(
                DATABASE,
                name,
                members,
                given["directory"],
                jitter=jitter,
                bounds=bounds,
                on_demand=given["on_demand"] == "yes",
            )
            if kind == "leader":
                adopted = LogChosenAtTakeover(epoch, at, committed, members.current[0], members, (), 0)
                core.takeover.epoch, core.takeover.chosen_follower_log = epoch, adopted
                core.become_leader(adopted, now)
            return core


def event(
    core: Core, verb: str, words: Sequence[str], options: Mapping[str, str], entries: Entries, now: float
) -> Sequence[Effect]:
    """Deliver an event that is not a message, and return its effects."""
    match core, verb, words:
        case follower.FollowerLog(), "space", [answer]:
            core.has_disk_space = answer == "yes"
            return []
        case follower.FollowerLog() | primary.PrimaryStateMachine(), "tick", []:
            return core.tick(now)
        case primary.PrimaryStateMachine(), "connected" | "lost" | "missing" | "change" | "propose", [*_]:
            return _of_replication(core, verb, words, entries, now)
        case primary.PrimaryStateMachine(), _, _:
            return _of_queries(core, verb, words, {**GIVEN, **options}, entries, now)
        case _:
            raise ValueError(f"{type(core).__name__} knows no {verb}")


def _of_replication(
    core: primary.PrimaryStateMachine, verb: str, words: Sequence[str], entries: Entries, now: float
) -> Sequence[Effect]:
    match verb, words:
        case "connected", [peer]:
            return core.on_follower_connected(peer_id(core, peer), now)
        case "lost", [peer]:
            core.on_peer_disconnected(peer_id(core, peer))
            return []
        case "missing", [peer, first]:
            return core.on_chunks_unavailable(peer_id(core, peer), int(first), now)
        case "change", [members]:
            return core.change_members(members_of(members).current, now)
        case _ if core.leader is not None:
            window = core.leader.chunk_window
            return core.replicate(
                entries.make(window.position_before_chunk(window.end_chunk_ordinal), words), now
            )
        case _:
            raise ValueError(f"no leader to {verb}")


def _of_queries(
    core: primary.PrimaryStateMachine,
    verb: str,
    words: Sequence[str],
    given: Mapping[str, str],
    entries: Entries,
    now: float,
) -> Sequence[Effect]:
    match verb, words:
        case "replayed", []:
            return core.on_replay_finished()
        case "admit", positions:
            queries_of(core).admit(entries.positions[positions[0]] if positions else None, now)
        case "dismissed", []:
            queries_of(core).release_query_slot()
        case "begin_write", []:
            refusal = queries_of(core).write_rejection_error(now)
            if refusal:
                raise refusal
        case "finished", [token]:
            seen, deadline = entries.positions[given["seen"]], now + float(given["until"])
            since = now if given["since"] == "yes" else None
            queries_of(core)
            return core.on_query_finished(
                ResponseAwaitingCommit(token, seen, given["wrote"] == "yes", deadline, since), now
            )
        case "stop", []:
            return core.stop()
        case _:
            raise ValueError(f"a primary knows no {verb}")
    return []


def queries_of(core: primary.PrimaryStateMachine) -> QueryGate:
    """Its queries, which it has once it is open; raises `NotPrimary` before that."""
    if core.query_response_gate is None or core.phase in (
        primary.PrimaryPhase.COMMITTING,
        primary.PrimaryPhase.REPLAYING,
    ):
        raise NotPrimary(core.database_name, core.epoch)
    return core.query_response_gate


def peer_id(core: primary.PrimaryStateMachine, name: str) -> str:
    """A leader's name for a peer."""
    is_replica = core.leader is not None and name in core.leader.peers
    return name if is_replica else follower_peer_id(member_of(name))


def peer_name(core: primary.PrimaryStateMachine, peer: str) -> str:
    """A scenario's name for a leader's peer."""
    found = [name_of(member) for member in core.followers_to_connect if follower_peer_id(member) == peer]
    return found[0] if found else peer


def state(core: Core, entries: Entries, now: float) -> str:
    """Return a state machine's state as a line of text."""
    show = entries.show
    match core:
        case follower.FollowerLog():
            begins = (
                f"{show(core.log_index.base_position)}.." if core.log_index.base_position.sequence else ""
            )
            log = (
                f"log {begins}{show(core.log_index.chunks) or ('' if begins else '0/0')} "
                f"committed {show(core.commit_position)}"
            )
            lease = (
                f"lease {core.lease_seconds_left(now):g}{', gave up' if core.is_discarded_as_corrupt else ''}"
            )
            return f"{log} promised {core.promised_epoch} {lease}"
        case replica.ReplicaLog():
            epochs = f"epoch {core.epoch} epochs {show(core.log_history.epoch_table) or 'unknown'}"
            held = show(core.chunks_hidden_from_readers) or "nothing"
            return f"published {show(core.reader_visible_position)} held {held} {epochs}"
        case primary.PrimaryStateMachine(leader=None):
            return f"{core.phase.name} epoch {core.epoch} members {show(core.members)}"
        case primary.PrimaryStateMachine(leader=lead):
            assert lead is not None
            kept = lead.chunk_window
            window = (
                f"{show(kept.start_position)}..{show(kept.position_before_chunk(kept.end_chunk_ordinal))}"
            )
            peers = [
                f"{peer_name(core, one.id)} {one.state.name} {one.acked_chunk_ordinal}"
                for one in lead.peers.values()
            ]
            answers = "may answer" if lead.holds_lease(now) else "may not answer"
            quorum = "a quorum" if lead.voters.has_responsive_quorum(now) else "no quorum"
            return (
                f"{core.phase.name} committed {show(lead.commit_position)} window {window}, "
                f"{', '.join(peers)}, {answers}, {quorum}"
            )
