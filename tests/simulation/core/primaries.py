"""A primary's process: the real `PrimaryStateMachine`, with a fake database thread, file and connections."""

from __future__ import annotations

from collections import deque
from collections.abc import Sequence
from functools import partial
from typing import cast

from tests.scenarios.seats import queries_of
from tests.simulation.core.checkers import Checker
from tests.simulation.core.cold import Archiving
from tests.simulation.core.copies import DatabaseFile
from tests.simulation.core.entries import FIRST_PAGE, NewChunk, State, Writer, key
from tests.simulation.core.history import Kind, Operation
from tests.simulation.core.outgoing import Outgoing
from tests.simulation.core.ports import Surroundings
from tests.simulation.core.replaying import Replaying
from tests.simulation.core.requests import Answer, Request
from tests.simulation.core.world import Action, Process

from raylite.actors.core import leader as lead
from raylite.actors.core import primary as core
from raylite.actors.core.catch_up import FetchChunksFromFollower, ForwardChunksToLaggingPeer, SendResetLogBase
from raylite.actors.core.gate import ResponseAwaitingCommit, SendQueryResponse
from raylite.actors.core.idempotency import IdempotencyKeys, encode_idempotency_records
from raylite.actors.core.leader import ProposeMembers
from raylite.actors.core.sending import SendAppend
from raylite.actors.core.takeover import SendPromiseRequest
from raylite.protocol import limits
from raylite.protocol.bookmark import Bookmark
from raylite.protocol.config import DEFAULT_CONFIG
from raylite.protocol.errors import Error
from raylite.protocol.quorum import Members

LATE_SECONDS = 0.5
CHECK_SECONDS = 3.0
COMPARE_SECONDS = 15.0
"""A real host compares once a minute, which is longer than a run has to heal."""


class Directory:
    """A primary's directory: one living process has its lock; the file in it outlives processes."""

    def __init__(self, name: str, start: Bookmark, keys: IdempotencyKeys) -> None:
        self.id = name
        self.file = DatabaseFile(start, keys)
        self.owner: Process | None = None

    @property
    def is_free(self) -> bool:
        """Whether its lock can be had."""
        return self.owner is None or not self.owner.alive


class Primary(Process):
    """One process, with one epoch. Its database thread runs one job at a time; all else is its loop."""

    def __init__(self, around: Surroundings, name: str, directory: Directory, members: Members) -> None:
        super().__init__(around.world, name)
        self.around, self.directory = around, directory
        directory.owner = self
        self.core = around.cores.primary(
            around.database,
            name,
            members,
            directory.id,
            jitter=self.world.random.random(),
            bounds=around.bounds,
            on_demand=around.on_demand,
        )
        self.pages: State = {}
        self.keys = directory.file.keys
        self.pending: dict[int, tuple[Request, float]] = {}
        self.woke_at = self.world.now
        self._loop_seconds = self.world.random.choice((0.001, 0.01, 0.02))
        self._writer: Writer | None = None
        self._before = directory.file.origin
        self._jobs: deque[Action] = deque()
        self._busy = False
        self._handed: list[NewChunk] = []
        self._finished: list[Action] = []
        self._handing_on = False
        self._checkpointing = False
        self.outgoing = Outgoing(self)
        self._tick()
        if around.on_demand:
            self.every(CHECK_SECONDS, self._check_followers)
            self.every(COMPARE_SECONDS, self._compare_commit_positions)

    def _check_followers(self) -> None:
        """Resume for a silent follower, as a host does once that follower responds to its heartbeat."""
        leader = self.core.leader
        if leader is not None and leader.voters.responsive_member_count(self.now()) < len(
            leader.members.all_members
        ):
            self.carry_out(self.core.send_due_heartbeats_and_probes(self.now()))

    def _compare_commit_positions(self) -> None:
        """Resume if a follower has another commit position, as a host does. That stops a superseded idle primary."""
        for member in self.core.followers_to_connect:
            follower = self.around.follower(member.follower)
            responds = follower.alive and self.around.network.reaches(follower, self)
            if responds and follower.log and follower.log.commit_position != self.core.commit_position:
                self.carry_out(self.core.send_due_heartbeats_and_probes(self.now()))
                return

    def resume(self) -> None:
        """As SIGCONT does."""
        self.woke_at = self.world.now
        super().resume()

    # Queries

    def query(self, request: Request) -> None:
        """Runs a query on the database thread, if this is the primary."""
        try:
            queries_of(self.core).admit(request.bookmark, self.now())
        except Error as error:
            self.carry_out(self.core.send_due_heartbeats_and_probes(self.now()))
            request.reply(error)
            return
        full = queries_of(self.core).write_rejection_error(self.now())
        if full is not None and request.operation.kind is Kind.WRITE:
            queries_of(self.core).release_query_slot()
            request.reply(full)
            return
        deadline = self.now() + min(request.seconds, limits.CONFIRM_SECONDS)
        token = id(request)
        self.pending[token] = (request, deadline)
        self._do(partial(self._run, token, request, deadline))

    def _run(self, token: int, request: Request, deadline: float) -> None:
        assert self._writer is not None, "queries run once the primary is open"
        operation = request.operation
        wrote = operation.kind is Kind.WRITE
        forgotten = wrote and self._is_forgotten(request)
        wrote = wrote and not forgotten
        if wrote and self.keys.find_write_result(key(operation.write)) is None:
            self.pages.update(dict.fromkeys(operation.pages, operation.write))
            self.keys.add_encoded_write_results(
                self._writer.tail.sequence + 1, encode_idempotency_records([key(operation.write)])
            )
            self._make(self._writer.write(operation.write, operation.pages, operation.per_chunk), operation)
        seen = self.pages.get(FIRST_PAGE, 0)
        answer = Answer(seen, self.pages.get(operation.pages[0], 0), self._writer.tail, True, forgotten)
        waiting = ResponseAwaitingCommit((token, answer), self._writer.tail, wrote, deadline)
        self._finished.append(partial(self.finish, waiting, operation))
        self._hand_on()

    def _is_forgotten(self, request: Request) -> bool:
        """Whether nobody can say if another attempt was run."""
        known = self.keys.find_write_result(key(request.operation.write)) is not None
        return not known and self.keys.may_have_evicted_keys_since(request.since)

    def finish(self, waiting: ResponseAwaitingCommit, operation: Operation) -> None:
        """A query has run; its response leaves when the core says so."""
        self.carry_out(self.core.on_query_finished(waiting, self.now()))

    def _respond(self, effect: SendQueryResponse) -> None:
        request_token, answer = cast("tuple[int, Answer]", effect.request_token)
        found = self.pending.pop(request_token, None)
        if found is None:
            return
        request, _ = found
        queries_of(self.core).release_query_slot()
        if effect.error is not None:
            request.reply(effect.error)
        else:
            self.answer(request, answer)

    def answer(self, request: Request, answer: Answer) -> None:
        """An answer leaves."""
        if answer.forgotten:
            request.reply(answer)
            return
        self.around.checkers.answered(request.operation, answer, self.name)
        request.reply(answer)

    def _check_deadlines(self) -> None:
        late = self.now() - LATE_SECONDS
        if self.world.now - self.woke_at < LATE_SECONDS:
            return
        for token in [token for token, (_, deadline) in self.pending.items() if deadline < late]:
            request, _ = self.pending.pop(token)
            self.around.checkers.violated(Checker.DEADLINE, f"{self.name} never answered {request.operation}")

    # The database thread

    def _do(self, job: Action) -> None:
        self._jobs.append(job)
        if not self._busy:
            self._busy = True
            self.after(0.0001 + 0.001 * self.world.random.random(), self._next_job)

    def _next_job(self) -> None:
        self._jobs.popleft()()
        if self._jobs:
            self.after(0.0001 + 0.001 * self.world.random.random(), self._next_job)
        else:
            self._busy = False

    def _make(self, made: Sequence[NewChunk], operation: Operation | None) -> None:
        """The thread has made an entry; the loop gets it a little later, with what is made meanwhile."""
        self.around.checkers.made(self._before, made, operation)
        self._before = made[-1].chunk.position
        self._handed += made
        self._hand_on()

    def _hand_on(self) -> None:
        if not self._handing_on:
            self._handing_on = True
            self.after(self._loop_seconds * self.world.random.random(), self._take_handed)

    def _take_handed(self) -> None:
        self._handing_on = False
        made, self._handed = self._handed, []
        finished, self._finished = self._finished, []
        if made:
            self.commit(made)
        for action in finished:
            action()

    def commit(self, made: Sequence[NewChunk]) -> None:
        """New chunks, in the log's order."""
        leader = self.core.leader
        if leader is not None:
            self.outgoing.add(made, leader.chunk_window.end_chunk_ordinal)
        self.carry_out(self.core.replicate([one.chunk for one in made], self.now()))

    # Effects

    def _tick(self) -> None:
        self.outgoing.link(self.core.followers_to_connect)
        if self.core.needs_tick(self.now()):
            self.carry_out(self.core.tick(self.now()))
        self._check_deadlines()
        self.after(DEFAULT_CONFIG.lease_seconds / 20, self._tick)

    def carry_out(self, effects: Sequence[core.Effect]) -> None:
        """Effects, in order."""
        for effect in effects:
            match effect:
                case (
                    SendAppend()
                    | SendPromiseRequest()
                    | ForwardChunksToLaggingPeer()
                    | FetchChunksFromFollower()
                    | SendResetLogBase()
                    | lead.NotifyReplicaOfDivergence()
                ):
                    self.outgoing.carry_out(effect)
                case lead.AnnounceCommit():
                    for peer in effect.peer_ids:
                        self.outgoing.host.announce_commit(peer.partition("/")[0], effect.position)
                case SendQueryResponse():
                    self._respond(effect)
                case lead.CommitPositionAdvanced():
                    self._committed(effect.position)
                case ProposeMembers():
                    self._do(partial(self._propose, effect.members))
                case core.BeginEpoch():
                    self._begin(effect)
                case core.ReplayLogIntoDatabase():
                    Replaying(self, effect.position).start()
                case lead.FencedByHigherEpoch():
                    self.after(0.05 * self.world.random.random(), self.leave)

    def _begin(self, effect: core.BeginEpoch) -> None:
        self.around.adopted(self, effect.adopted)
        self._writer = Writer(effect.adopted, self.clock_us, self.around.cores.describe)
        self._before = effect.adopted.tail
        made = self._writer.empty()
        self.around.checkers.made(self._before, made, None)
        self._before = made[-1].chunk.position
        self.commit(made)

    def clock_us(self) -> int:
        """This host's wall clock."""
        return int(self.now() * 1_000_000) if self.around.wall_clocks else 0

    def _propose(self, members: Members) -> None:
        assert self._writer is not None, "members change once the primary is open"
        self.around.proposed(self)
        self._make(self._writer.members(members), None)

    def replayed(self) -> None:
        """The file is where the core wanted it."""
        self.pages = dict(self.directory.file.pages)
        self.keys = self.directory.file.keys.copy()
        self.carry_out(self.core.on_replay_finished())
        Archiving(self, self.around.cold)
        self.around.opened(self)

    def _committed(self, position: Bookmark) -> None:
        leader = self.core.leader
        assert leader is not None, "a leader commits"
        self.around.checkers.committed(self.name, leader.epoch, position)
        self.around.committed(self)
        self.outgoing.shrink(self.world)
        idle = leader.commit_index.uncommitted_chunk_count == 0 and not self._checkpointing
        if idle and self.core.phase is core.PrimaryPhase.OPEN and self.world.chance(0.05):
            self._checkpointing = True
            self._do(partial(self._begin_checkpoint, position))

    def _begin_checkpoint(self, position: Bookmark) -> None:
        """Copies a part of the WAL into the file, if all of it is committed; the thread is busy until the end."""
        self._checkpointing = False
        file = self.directory.file
        if self._writer is None or self._writer.tail.digest != position.digest:
            return
        self.around.checkers.visible(position, f"the file of {self.name}")
        file.goal = position
        pages = sorted(self.pages)
        file.put({page: self.pages[page] for page in pages[::2]})
        self._jobs.appendleft(partial(self._end_checkpoint, position))

    def _end_checkpoint(self, position: Bookmark) -> None:
        self.directory.file.put(self.pages)
        self.directory.file.reach(position, self.keys.copy())

    # The end

    def stop(self) -> None:
        """Stops the primary and releases the lease, so that a successor need not wait it out."""
        members = self.core.members.all_members
        self.carry_out(self.core.stop())
        for member in members:
            self.outgoing.release(member)
        self.after(0.01, self.leave)

    def leave(self) -> None:
        """This process ends by itself."""
        self.around.gone(self)
