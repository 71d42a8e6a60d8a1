"""One database's archive: what cold storage holds of it, and what is read to have it at some entry again.

The archive begins with a snapshot, that of the database before its first entry or of its parent. Segments and further
snapshots come after that. It never believes a listing alone: what counts is what the running digest leads to.
"""

from __future__ import annotations

import re
from collections.abc import Collection, Iterator, Sequence

import msgspec

from raylite.actors.cold import names
from raylite.actors.cold.chain import Chain, Segments, Step
from raylite.actors.cold.manifest import Manifest, read_manifest
from raylite.actors.cold.names import SegmentName, SnapshotName
from raylite.actors.cold.segment import Contents, Entry, cut
from raylite.actors.cold.segment_reader import SegmentReader
from raylite.actors.cold.snapshot import EmptySource, PageSource, Run, write_snapshot
from raylite.actors.cold.store import Object, Store
from raylite.policies.bookmark import Bookmark, origin
from raylite.policies.errors import BookmarkError, Corrupt
from raylite.policies.limits import COLD_LOG_LEAST_BYTES, COLD_LOG_SEGMENTS


class Moment(msgspec.Struct, frozen=True):
    """A whole entry and the time in it, microseconds since 1970."""

    bookmark: Bookmark
    time_us: int


class Held(msgspec.Struct, frozen=True):
    """What cold storage holds of a database: everything up to `newest`, from the snapshot `manifest` on.

    chain: the log behind that snapshot; log_bytes: objects that a restore reads besides chunks; problems: in words;
    gap: the first segment that does not continue the log, as one before it is missing, "" if none is.
    """

    newest: Moment
    manifest: Manifest
    chain: Chain
    log_bytes: int
    problems: tuple[str, ...] = ()
    gap: str = ""

    def check_whole(self) -> None:
        """Raises `Corrupt` if there was more: nobody may take what is held for the newest state."""
        if self.gap:
            raise Corrupt(
                "cold storage",
                names.folder(self.manifest.state.database_id),
                f"log segments after bookmark {self.newest.bookmark} are missing or corrupt "
                f"(the log continues in {self.gap})",
                "Restore the segments from a backup if you have one. If the database's primary is running, it repairs "
                "cold storage in about an hour. Otherwise you can delete all segments after the gap, which "
                "loses their writes, and try again.",
            )

    @property
    def last_us(self) -> int:
        """The time in its last piece, microseconds since 1970."""
        return self.chain.steps[-1].segment.last_us if self.chain.steps else self.newest.time_us

    def wants_snapshot(
        self, least_bytes: int = COLD_LOG_LEAST_BYTES, most_segments: int = COLD_LOG_SEGMENTS
    ) -> bool:
        """Whether it is time for a new one: the log behind the last is longer than the database, or in many parts."""
        segments = len(self.chain.steps) + sum(len(one.segments) for one in self.manifest.tails)
        return segments > most_segments or self.log_bytes > max(self.manifest.chunk_bytes, least_bytes)


class Plan(msgspec.Struct, frozen=True):
    """What makes the database at `goal`: a snapshot, and a chain from there that ends at it."""

    goal: Bookmark
    manifest: Manifest
    chain: Chain


class Archive:
    """The archive of one database. For one thread at a time; any number of processes may have one."""

    def __init__(self, store: Store, database_id: str) -> None:
        """Raises `ParameterError` if the id cannot be a part of a name."""
        self.store, self.database_id = store, database_id
        self.reader = SegmentReader(store)
        names.folder(database_id)

    # Writing

    def found(self, run: Run) -> Manifest:
        """The snapshot that the archive of a database that is no fork begins with, held; the same at each call."""
        return write_snapshot(self.store, EmptySource(self.database_id), None, run)

    def upload(self, after: Bookmark, chunks: Sequence[bytes]) -> SegmentName:
        """Upload a segment as `append` does, and return its name."""
        return self.append(after, chunks).name

    def append(self, after: Bookmark, chunks: Sequence[bytes]) -> Contents:
        """The segment of these confirmed pieces behind `after`, held: written, durable, and read back whole.

        `after` is a place that is held already. What is there under that name and damaged is replaced. Raises what the
        store raises, and `Corrupt` if the pieces do not follow `after`.
        """
        segment = cut(self.database_id, after, chunks)
        self.store.put(str(segment.name), segment.data)
        try:
            return self.reader.verified(segment.name)
        except Corrupt:
            self.store.delete(str(segment.name))
            self.store.put(str(segment.name), segment.data)
            return self.reader.verified(segment.name)

    def snapshot(self, source: PageSource, run: Run, damaged: Collection[str] = ()) -> Manifest:
        """The snapshot of `source`, held. damaged: chunks that must not be taken over, but written anew.

        Raises `BookmarkError` unless the archive's log leads to that entry: a snapshot ahead of the log would leave
        a gap behind it.
        """
        newest = next(self._manifests((), {}), None)
        self.plan(source.state.bookmark, damaged)
        return write_snapshot(self.store, source, newest, run, damaged)

    # Reading

    def snapshots(self) -> list[tuple[SnapshotName, Object]]:
        """All snapshots, ascending. Objects with other names are left out."""
        found = self.store.list(names.snapshot_folder(self.database_id))
        return [(name, one) for one in found if (name := _parsed_snapshot(one.name))]

    def segments(self, since: Bookmark | None = None) -> list[tuple[SegmentName, Object]]:
        """All segments that end at or behind that entry. Objects with other names are left out."""
        folder = names.log_folder(self.database_id)
        after = f"{folder}/{names.from_sequence(since)}" if since else ""
        return [(name, one) for one in self.store.list(folder, after) if (name := _parsed_segment(one.name))]

    def held(self) -> Held | None:
        """What is held; None if the archive was never begun.

        The last segment is read whole: whoever wrote it may have ended before reading it back, whoever went on from
        it had read it. Damaged objects are left out and named among the problems. Raises `Corrupt` if there are
        snapshots but none can be read, so nobody takes damage for an empty archive.
        """
        damaged: dict[str, str] = {}
        while True:
            try:
                found = self._verified(damaged)
                # What was listed while others came may lack one of them: only the second look says so.
                return self._verified(damaged) if found and found.gap else found
            except Corrupt as error:
                if error.where in damaged or _parsed_segment(error.where) is None:
                    raise
                damaged[error.where] = error.summary

    def plan(self, goal: Bookmark, without: Collection[str] = ()) -> Plan:
        """What to read to have the database at `goal`, a whole entry; nothing of what `without` names.

        Raises `BookmarkError` if the archive does not lead there, `Corrupt` if it only does by way of `without`.
        """
        if goal.history != origin(self.database_id).history:
            raise BookmarkError(str(goal), "belongs to another database", "Use a bookmark of this database.")
        problems: dict[str, str] = {}
        for manifest in self._manifests(without, problems, goal):
            if chain := self.lead(manifest.state.bookmark, goal, without):
                return Plan(goal, manifest, chain)
        if problems or without:
            reason = "too few objects are intact to restore the database to this bookmark"
            if problems:
                reason += f" ({self._listed(problems)})"
            raise Corrupt("cold storage", f"history up to bookmark {goal}", reason)
        raise BookmarkError(
            str(goal),
            "is not in this database's history in cold storage",
            "`raylite time-travel info` shows the range that can be restored.",
        )

    def last_whole(self, steps: Sequence[Step], until_us: int | None = None) -> Entry | None:
        """The last entry in these steps that is whole, its time at most `until_us`; None if there is none."""
        for step in reversed(steps):
            contents = self.reader.contents(step.segment)
            first, end = contents.index(step.after), contents.index(step.last)
            for entry in reversed(contents.entries[first:end]):
                if entry.last and (until_us is None or entry.time_us <= until_us):
                    return entry
        return None

    def _verified(self, damaged: dict[str, str]) -> Held | None:
        found = self._best(damaged)
        if found and found.chain.steps:
            self.reader.verified(found.chain.steps[-1].segment)
        return found

    def _best(self, damaged: dict[str, str]) -> Held | None:
        """What is held by the snapshot whose log reaches farthest; the newest, if all is well."""
        best: Held | None = None
        problems = dict(damaged)
        reach = (0, 0, False)
        for manifest in self._manifests(damaged, problems):
            listed = self.segments(manifest.state.bookmark)
            segments = Segments([one for one, _ in listed if str(one) not in damaged], self.reader.contents)
            chain = segments.follow(manifest.state.bookmark)
            problems.update({str(name): text for name, text in segments.damaged.items()})
            reach = max([reach, *(one.reach for one, _ in listed)])
            if best is None or chain.reach > best.chain.reach:
                best = self._held(manifest, chain, {str(name): one.size for name, one in listed})
            if best.chain.reach >= reach:
                return msgspec.structs.replace(best, problems=tuple(problems.values()))
        if best is None:
            if problems:
                reason = f"none of the database's snapshots can be used ({self._listed(problems)})"
                raise Corrupt("cold storage", names.folder(self.database_id), reason)
            return None
        problem = f"the log in cold storage has a gap after {best.chain.end}"
        behind = [name for name, _ in self.segments() if name.reach > best.chain.reach]
        return msgspec.structs.replace(
            best,
            problems=(*problems.values(), problem),
            gap=min(map(str, behind), default="the end of the log"),
        )

    def _listed(self, problems: dict[str, str]) -> str:
        """List corrupt objects for another `Corrupt` error, with names relative to the database's folder."""
        folder = f"{names.folder(self.database_id)}/"
        return "; ".join(without_prefix(problem).removeprefix(folder) for problem in problems.values())

    def _held(self, manifest: Manifest, chain: Chain, sizes: dict[str, int]) -> Held:
        last = self.last_whole(chain.steps)
        state = manifest.state
        newest = Moment(last.position, last.time_us) if last else Moment(state.bookmark, state.time_us)
        size = sum(sizes[str(step.segment)] for step in chain.steps)
        return Held(newest, manifest, chain, size + manifest.tail_bytes)

    def _manifests(
        self, bad: Collection[str], problems: dict[str, str], until: Bookmark | None = None
    ) -> Iterator[Manifest]:
        """The manifests up to that entry that can be read and need nothing of `bad`, the newest first."""
        for name, _ in reversed(self.snapshots()):
            if until and name.reach > (until.epoch, until.sequence, True):
                continue
            try:
                manifest = read_manifest(self.store, name)
            except Corrupt as error:
                problems[str(name)] = error.summary
                continue
            if manifest.objects.isdisjoint(bad):
                yield manifest

    def lead(self, start: Bookmark, goal: Bookmark, bad: Collection[str] = ()) -> Chain | None:
        """The log that leads from the whole entry `start` to `goal`, with nothing of `bad`; None if none does."""
        listed = [name for name, _ in self.segments(start) if str(name) not in bad]
        chain = Segments(listed, self.reader.contents).lead(start, goal)
        if chain is None or not chain.steps:
            return chain if start == goal else None
        last = self.last_whole(chain.steps[-1:])
        return chain if last and last.position == goal else None


def without_prefix(summary: str) -> str:
    """Shorten the summary of a `Corrupt` error in cold storage to "object: reason", to quote it in another."""
    return re.sub(r"^corrupt data in cold storage \((.*?)\): ", r"\1: ", summary)


def _parsed_segment(name: str) -> SegmentName | None:
    try:
        return SegmentName.parse(name)
    except Corrupt:
        return None


def _parsed_snapshot(name: str) -> SnapshotName | None:
    try:
        return SnapshotName.parse(name)
    except Corrupt:
        return None
