"""A follower: its process around the real `FollowerLog`, and the disk that outlives processes."""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Sequence
from functools import partial
from typing import cast

from tests.simulation.core.checkers import Checker, Checkers
from tests.simulation.core.disk import Disk, Full, StoreFollowerJoined
from tests.simulation.core.world import Action, Process, World

from raylite.actors.core import follower as core
from raylite.actors.core.log import StoredLog
from raylite.actors.core.log_effects import StoreCommitPosition, StoreLogBase, StoreLogDiscarded
from raylite.actors.core.log_index import LogIndex
from raylite.protocol.bookmark import Bookmark, empty_log_bookmark
from raylite.protocol.config import DEFAULT_CONFIG
from raylite.protocol.replication import messages as m

Answer = Callable[[m.FollowerReply], None]


class Follower:
    """One follower actor: restarted after a crash, in its own directory."""

    def __init__(
        self,
        world: World,
        name: str,
        database: str,
        checkers: Checkers,
        cores,
    ) -> None:
        self.world, self.name, self.database = world, name, database
        self.checkers, self.make_log = checkers, cores.follower
        self.make_host_leases, self.lives = cores.host_leases, 0
        self.disk = Disk(database, world.random)
        self.joins = 0
        self._make_process = cores.follower_process
        self.process = self._make_process(self)

    @property
    def log(self) -> core.FollowerLog | None:
        """What the living process knows."""
        return self.process.log

    def crash(self) -> None:
        """The process dies, and with it what was not synced."""
        self.process.kill()
        survived = self.disk.crash()
        self.checkers.synced(self.process.member(), survived)

    def restart(self) -> None:
        """A new process, if there is none."""
        if not self.process.alive:
            self.process = self._make_process(self)


class FollowerProcess(Process):
    """One life of a follower. Replies leave when what was written before them is synced."""

    def __init__(self, follower: Follower) -> None:
        super().__init__(follower.world, follower.name)
        self.follower, self.disk = follower, follower.disk
        self.log: core.FollowerLog | None = None
        self._waiting: deque[tuple[int, Action]] = deque()
        self._syncing = False
        self._promises = 0
        follower.lives += 1
        self.host_leases = follower.make_host_leases(follower.lives << 32)
        found = self.disk.recover()
        if found is not None:
            self.log = follower.make_log(
                follower.database,
                found.incarnation,
                StoredLog(found.index(), found.committed),
                promised=found.promised,
                discarded=found.discarded,
                recovered=True,
                started=self.now(),
            )

    def member(self) -> str:
        """The incarnation, "" if there is none."""
        return self.log.incarnation if self.log else ""

    def receive(self, message: m.FollowerRequest, answer: Answer) -> None:
        """Handles one request."""
        if isinstance(message, m.CreateLogRequest) and self.log is None:
            self._join(answer)
        elif self.log is None:
            self.unknown(message, answer)
        else:
            self._handle(self.log, message, answer)

    def receive_group(self, group: m.AppendGroupRequest, answer) -> None:
        """Handle a host's message, which has at most one append."""
        lease = self.host_leases.renew(group.host_id, self.now())

        def reply(*replies):
            answer(m.AppendGroupReply("", lease.generation, [*replies]))

        if not group.appends:
            self._when_stored(reply)
        elif self.log is None:
            self.unknown(*group.appends, reply)
        else:
            self._handle(self.log, *group.appends, reply, lease)
        for position in group.commit_positions.values() if self.log else ():
            self.carry_out(self.log.learn_commit(position), 0)

    def unknown(self, message: m.FollowerRequest, answer: Answer) -> None:
        """An empty disk knows nothing."""
        answer(m.NoSuchLog(self.follower.database, getattr(message, "message_number", 0)))

    def start_log(self, incarnation: str) -> core.FollowerLog:
        """Joins the database with an empty log."""
        database = self.follower.database
        self.disk.write(StoreFollowerJoined(incarnation), 0)
        held = StoredLog(LogIndex(empty_log_bookmark(database), None))
        self.log = self.follower.make_log(database, incarnation, held, started=self.now())
        return self.log

    def _join(self, answer: Answer) -> None:
        self.follower.joins += 1
        log = self.start_log(f"{self.name}.{self.follower.joins}")
        self._when_stored(partial(answer, m.CreateLogReply(log.database_id, log.incarnation)))

    def _handle(self, log: core.FollowerLog, message: m.FollowerRequest, answer: Answer, lease=None) -> None:
        if self.disk.refuses(message, log.promised_epoch):
            refusal = core.disk_full_reply(message)
            if refusal is not None:
                self._when_stored(partial(answer, refusal))
            return
        epoch = message.epoch if isinstance(message, m.AppendRequest) else 0
        log.has_disk_space = not self.disk.low
        receive = partial(log.receive_append, host_lease=lease) if lease else log.receive
        effects = receive(message, answer, self.now())
        self.carry_out(effects, epoch)
        if isinstance(message, m.EpochPromiseRequest) and not effects:
            self._await_lease()

    def _await_lease(self) -> None:
        """Production ticks all the time; only a waiting promise makes a tick do something."""
        self._promises += 1
        if self._promises == 1:
            self.after(DEFAULT_CONFIG.lease_seconds / 20, self._tick)

    def _tick(self) -> None:
        assert self.log is not None, "a promise waits in a log"
        if self.disk.full is not Full.ALL:
            self.carry_out(self.log.tick(self.now()), 0)
        if self.log.has_promise_awaiting_lease_expiry:  # for a lease, or for space on the disk
            self.after(DEFAULT_CONFIG.lease_seconds / 20, self._tick)
        else:
            self._promises = 0

    def carry_out(self, effects: Sequence[core.Effect], epoch: int) -> None:
        """Effects, in order."""
        for effect in effects:
            match effect:
                case core.SendReply(to, message):
                    self._when_stored(partial(cast(Answer, to), message))
                case core.ReadChunksAtJournalOffsets():
                    self._when_stored(partial(self._load, effect))
                case _:
                    self.disk.write(effect, epoch)
                    self._watch(effect)
        self._sync()

    def _watch(self, change: core.Effect) -> None:
        checkers = self.follower.checkers
        if isinstance(change, StoreCommitPosition):
            checkers.follower_committed(change.commit_position, self.name)
        elif isinstance(change, StoreLogBase):
            checkers.follower_committed(change.base.position, self.name)
        elif isinstance(change, StoreLogDiscarded):
            checkers.violated(Checker.KEPT, f"{self.name} discarded its log")

    def _load(self, effect: core.ReadChunksAtJournalOffsets) -> None:
        assert callable(effect.reply_to), "a reply's address is whom to call"
        data: list[bytes] = []
        for chunk in effect.chunks:
            if not self.holds(chunk.position):
                break
            data.append(self.disk.encoded[chunk.position])
        effect.reply_to(
            m.ReadChunksReply(
                self.follower.database,
                effect.after_position,
                data,
                effect.last_entry_position,
                effect.commit_position,
            )
        )

    def holds(self, position: Bookmark) -> bool:
        """Return whether the log contains this position."""
        return (
            self.log is not None
            and not self.log.is_discarded_as_corrupt
            and self.log.log_index.count_chunks_through(position) is not None
        )

    # The disk

    def _when_stored(self, action: Action) -> None:
        self._waiting.append((self.disk.wanted, action))
        self._sync()

    def _sync(self) -> None:
        self._release()
        if self._syncing or not self._waiting:
            return
        self._syncing = True
        end = len(self.disk.records)
        self.after(0.0003 + 0.002 * self.world.random.random(), partial(self._synced, end))

    def _synced(self, end: int) -> None:
        self._syncing = False
        self.follower.checkers.synced(self.member(), self.disk.sync(end))
        self._sync()

    def _release(self) -> None:
        while self._waiting and self._waiting[0][0] <= self.disk.synced:
            _, action = self._waiting.popleft()
            action()
