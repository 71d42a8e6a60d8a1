"""Misreadings by those who hold a log, followers and replicas; each a small override of the part that it concerns."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from typing import Any

import msgspec
from tests.simulation.core import copies, followers
from tests.simulation.core.cores import describe

from raylite.actors.core import follower, replica
from raylite.actors.core import log as store
from raylite.actors.core.log_effects import JournalWriteEffect, StoreLogBase
from raylite.actors.core.log_index import LogIndex
from raylite.protocol.bookmark import Bookmark, extend_log_digest
from raylite.protocol.quorum import Member, Members
from raylite.protocol.replication import messages
from raylite.protocol.replication.chunk import Chunk, decode_header
from raylite.protocol.replication.log_base import LogBase


def holding(kind: type[store.StoredLog]) -> type[follower.FollowerLog]:
    """A follower that holds its log in this way."""

    class Holding(follower.FollowerLog):
        def __init__(self, database: str, incarnation: str, held: store.StoredLog, **options: Any) -> None:
            super().__init__(database, incarnation, kind(held.log_index, held.commit_position), **options)

    return Holding


def promising(kind: type[follower.EpochPromiseAndLease]) -> type[follower.FollowerLog]:
    """A follower that promises and gives leases in this way."""

    class Promising(follower.FollowerLog):
        def __init__(self, *log: Any, started: float, **options: Any) -> None:
            super().__init__(*log, started=started, **options)
            self.epoch_promise_and_lease = kind(self.promised_epoch, started)

    return Promising


# Followers


class AcknowledgesItsTail(follower.FollowerLog):
    def receive(self, message: messages.FollowerRequest, to: object, now: float) -> list[follower.Effect]:
        effects = super().receive(message, to, now)
        for index, effect in enumerate(effects):
            if isinstance(effect, follower.SendReply) and isinstance(effect.message, messages.AppendReply):
                wrong = msgspec.structs.replace(
                    effect.message, match_position=self.log_index.last_entry_position
                )
                effects[index] = follower.SendReply(effect.reply_to, wrong)
        return effects


class TruncatesWhatFollows(store.StoredLog):
    def _count_chunks_to_keep(self, start: int, chunks: Sequence[Chunk]) -> int:
        return start


class CommitsAsSent(store.StoredLog):
    def _commit_position_capped_to_append(self, message: messages.AppendRequest) -> Bookmark:
        return message.commit_position


class CommitsUpToItsTail(store.StoredLog):
    def _commit_position_capped_to_append(self, message: messages.AppendRequest) -> Bookmark:
        return min(
            message.commit_position,
            self.log_index.last_entry_position,
            key=lambda position: position.sequence,
        )


class DropsWhatFollowsABase(store.StoredLog):
    def reset_to_start_after_entry(self, base: LogBase) -> list[JournalWriteEffect]:
        self.log_index, self.commit_position = LogIndex.create_starting_after(base), base.position
        return [StoreLogBase(base)]


class CompactsAllItHolds(store.StoredLog):
    def compact(self, held: Bookmark) -> list[JournalWriteEffect]:
        self.commit_position = self.log_index.last_entry_position
        return super().compact(self.commit_position)


class PromisesTheNewEpochAsItsTail(follower.FollowerLog):
    def _last_position_for_promise_reply(self) -> Bookmark:
        return msgspec.structs.replace(self.log_index.last_entry_position, epoch=self.promised_epoch)


class PromisesNothingByAppend(follower.FollowerLog):
    def _promise_epoch_if_higher(self, epoch: int) -> list[JournalWriteEffect]:
        return []


class ForgetsItsLease(follower.EpochPromiseAndLease):
    def _lease_assumed_after_restart(self, started: float) -> follower.Lease:
        return follower.Lease(self.promised_epoch, "", started)


class ClaimsToRenew(follower.EpochPromiseAndLease):
    def renew_lease(self, epoch: int, directory: str, now: float) -> bool:
        super().renew_lease(epoch, directory, now)
        return True


class AnswersFromAnEmptyDisk(followers.FollowerProcess):
    def unknown(self, message: messages.FollowerRequest, answer: followers.Answer) -> None:
        if isinstance(message, messages.EpochPromiseRequest | messages.AppendRequest):
            log = self.start_log(message.incarnation)
            names = [f"follower-{one}" for one in range(5)]
            members = Members(tuple(Member(name, f"{name}.1") for name in names))
            self.receive(
                messages.BootstrapLogRequest(log.database_id, log.incarnation, members), lambda _: None
            )
            self.receive(message, answer)
        else:
            super().unknown(message, answer)


# Digests


def without_epoch(previous: Bookmark, encoded: Iterable[bytes | memoryview]) -> list[Chunk]:
    """Chunks as `describe` gives them, but for digests in which every epoch is 0."""
    chunks, all_bytes = list[Chunk](), [bytes(one) for one in encoded]
    for chunk, data in zip(describe(previous, all_bytes), all_bytes, strict=True):
        before = chunks[-1].position if chunks else previous
        header, _ = decode_header(data)
        size = 4  # where the epoch is in a chunk's header
        blank = data[:size] + bytes(4) + data[size + 4 :]
        assert header.epoch == int.from_bytes(data[size : size + 4])
        position = msgspec.structs.replace(chunk.position, digest=extend_log_digest(before.digest, blank))
        chunks.append(msgspec.structs.replace(chunk, position=position))
    return chunks


class FollowerWithoutEpoch(follower.FollowerLog):
    parse_chunks = staticmethod(without_epoch)


class ReplicaWithoutEpoch(replica.ReplicaLog):
    parse_chunks = staticmethod(without_epoch)


# Replicas


class PublishesByNumber(replica.ReplicaLog):
    def _count_committed_chunks(self, committed: Bookmark) -> int:
        held = [
            count
            for count, chunk in enumerate(self.chunks_hidden_from_readers, 1)
            if chunk.is_last_in_entry and chunk.position.sequence <= committed.sequence
        ]
        return held[-1] if held else 0


class KeepsOldFrames(replica.ReplicaLog):
    def _truncate_unpublished_chunks(self, count: int) -> list[replica.Effect]:
        super()._truncate_unpublished_chunks(count)
        return []


class RecoversLeftOverWal(copies.ReplicaFile):
    def start(self, left_over: list[copies.Frame]) -> None:
        for frame in left_over:
            self.view.update(frame.pages)
