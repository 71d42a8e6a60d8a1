"""Describes a primary's state and problems, for `raylite status` and for the registry's failovers."""

from __future__ import annotations

import os
from collections.abc import Sequence
from typing import Final

from raylite.actors.cold.upload_schedule import UploadState
from raylite.actors.core.primary import PrimaryPhase, PrimaryStateMachine
from raylite.protocol.errors import Error
from raylite.protocol.health import Fault, Trouble
from raylite.protocol.quorum import majority
from raylite.protocol.status import PRIMARY_BLOCKED_STATE, ActorStatus, Work
from raylite.runtime.platform.machine import boottime

_DISK_FAILURE_SECONDS: Final = 5.0
"""Time for which one failed write counts. Clients that retry renew it."""


def primary_trouble(
    core: PrimaryStateMachine | None,
    open_error: Error | None,
    disk_failure: tuple[float, str],
    read_problem: str,
) -> Trouble | None:
    """Return why a primary cannot serve, or None.

    `disk_failure` is the time and text of its last failed write. `read_problem` is "" unless its reads fail.
    """
    now = boottime()
    if core is not None:
        takeover = core.takeover
        if core.leader is None and (takeover.awaited_absent_members or takeover.followers_with_diverged_log):
            return Trouble(Fault.BLOCKED)
        if core.leader is not None and not core.leader.can_commit(now):
            return Trouble(Fault.NO_QUORUM)
    if read_problem:
        return Trouble(Fault.CANNOT_READ, read_problem)
    if open_error is not None:
        return Trouble(Fault.CANNOT_OPEN, open_error.summary)
    if core is None or core.phase is not PrimaryPhase.OPEN:
        return Trouble(Fault.REPLAYING if core and core.phase is PrimaryPhase.REPLAYING else Fault.OPENING)
    failed_at, text = disk_failure
    return Trouble(Fault.CANNOT_WRITE, text) if text and now - failed_at < _DISK_FAILURE_SECONDS else None


def primary_status(
    name: str,
    region: str,
    core: PrimaryStateMachine | None,
    wal_bytes: int,
    uploads: UploadState | None,
    verified_seconds: float | None,
    other_problems: Sequence[str],
    idle_seconds: float,
    work: Work,
) -> ActorStatus:
    """Return a primary's status.

    `core` is None until the primary has locked its directory, and `uploads` is None without cold storage. Empty strings
    in `other_problems` are ignored.
    """
    leader = core.leader if core else None
    knows_members = leader is not None and leader.holds_lease(boottime()) and not leader.is_changing_members
    problems = [
        *_list_replication_problems(core, boottime()),
        *other_problems,
        uploads.failure_reason if uploads else "",
    ]
    return ActorStatus(
        name,
        "primary",
        region,
        os.getpid(),
        _describe_primary_state(core),
        core.epoch if core else 0,
        str(leader.commit_position) if leader else "",
        None,
        wal_bytes,
        answering=leader.voters.responsive_member_count(boottime()) if leader else 0,
        needed=majority(len(core.members.current)) if core else 0,
        problems=tuple(one for one in problems if one),
        cold=uploads.archived_bookmark if uploads else "",
        verified_seconds=verified_seconds,
        idle_seconds=idle_seconds,
        members=tuple(one.follower for one in leader.members.current) if leader and knows_members else (),
        work=work,
        conflicting_followers=_conflicting_followers(core) if core else (),
    )


def _conflicting_followers(core: PrimaryStateMachine) -> tuple[str, ...]:
    leader = core.leader
    members = leader.conflicting_follower_commits if leader else core.takeover.followers_with_diverged_log
    return tuple(one.follower for one in members)


def _describe_primary_state(core: PrimaryStateMachine | None) -> str:
    if core is None:
        return "claiming its directory"
    return (
        PRIMARY_BLOCKED_STATE
        if core.takeover.is_blocked_on_absent_members
        else core.phase.name.lower().replace("_", " ")
    )


def _describe_takeover_problem(core: PrimaryStateMachine | None) -> str:
    if core is None:
        return "the primary is starting and has not locked its directory yet"
    if core.takeover.followers_with_diverged_log:
        names = ", ".join(one.follower for one in core.takeover.followers_with_diverged_log)
        return (
            f"data loss: the committed log entries on {names} conflict with those on the other followers. "
            "Start all of the database's followers"
        )
    if not core.takeover.awaited_absent_members:
        count = len(core.members.current)
        return (
            f"waiting for {majority(count)} of {count} followers to accept this primary. "
            "If this persists, check that the followers' nodes are running"
        )
    absent = ", ".join(one.follower for one in core.takeover.awaited_absent_members)
    if not core.takeover.is_blocked_on_absent_members:
        return f"waiting briefly for {absent}, because other followers have restarted"
    return (
        "the database stays closed to prevent data loss: log entry "
        f"{core.takeover.min_adoptable_log_position} was committed, but the "
        f"followers that respond do not have it. A disk may have been restored from a snapshot. Start {absent}, or "
        f"accept the loss with `raylite resolve {core.database_name}` on a cluster node"
    )


def _list_replication_problems(core: PrimaryStateMachine | None, now: float) -> list[str]:
    if core is None or core.leader is None:
        return [_describe_takeover_problem(core)]
    leader = core.leader
    followers = [
        (one, one.follower_member.follower)
        for one in leader.peers.values()
        if one.follower_member is not None
    ]
    silent = [
        name for one, name in followers if not one.is_responsive(now) and not one.conflicting_commit_position
    ]
    lost = [name for one, name in followers if one.has_no_log]
    return [
        *(
            f"data loss: {member.follower} holds committed log entries up to {position} that this database lacks. "
            "The follower keeps its log and stores no new writes. "
            f"Run `raylite resolve {core.database_name}` on a cluster node to save the "
            "follower's data as a SQLite file"
            for member, position in leader.conflicting_follower_commits.items()
        ),
        *(f"{one} does not respond. Check that its node is running and reachable" for one in silent),
        *(
            f"{one} has lost its log of this database. The primary rebuilds the log automatically"
            for one in lost
        ),
        *(
            f"{one} has no space left on its disk. Free space on that disk"
            for one in leader.voters.followers_low_on_space
        ),
    ]
