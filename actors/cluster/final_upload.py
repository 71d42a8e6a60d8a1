"""Store the latest usage, and upload every acknowledged write to cold storage before a cluster stops.

The upload is directed by a child process. Ray blocks, or ends the calling process, when its head node hangs, and the
caller must survive that to stop the cluster. A child also works from `atexit`, where no new thread can start.
"""

from __future__ import annotations

import asyncio
import contextlib
import os
import signal
import subprocess
import sys
from collections.abc import Sequence
from enum import Enum
from itertools import islice, starmap
from typing import Final

import msgspec

from raylite.actors.cluster import (
    driver,
    head_status,
    nodes,
    previous_run,
    ray_actors,
    ray_calls,
    system,
    upgrade_record,
)
from raylite.actors.cluster.head_probe import check_head_responds
from raylite.actors.cluster.primaries import for_each_primary
from raylite.actors.cluster.system import ClusterFile
from raylite.actors.host.host import Host
from raylite.actors.primary.primary import Primary
from raylite.protocol import limits
from raylite.protocol.errors import Error, Unreachable, UnsupportedVersion
from raylite.protocol.hosting import GUESTS_PER_MESSAGE, HOST_ACTOR_NAME_PREFIX, is_host
from raylite.protocol.system import REGISTRY_ACTOR_NAME, primary_actor_name
from raylite.runtime.ports.registry import CollectUsage, ListAwakePrimaries, RegistryClient
from raylite.runtime.ports.rpc import ActorMethodCaller, make_actor_proxy

CLUSTER_JOIN_TIMEOUT_SECONDS: Final = 30
PRE_QUIESCE_UPLOAD_TIMEOUT_SECONDS: Final = limits.COLD_FLUSH_TIMEOUT_SECONDS + 5
"""The timeout of the first round of uploads, in which primaries still accept writes.

It exceeds a primary's own upload timeout, so that the primary can report why it failed.
"""
PRIMARY_QUIESCE_TIMEOUT_SECONDS: Final = limits.RESTART_AFTER_QUIESCE_SECONDS / 2
"""The timeout for quiescing the primaries and uploading the writes that arrived during the first round.

It is short, because a quiesced primary resumes unless it is stopped soon.
"""
UPLOAD_SUBPROCESS_TIMEOUT_SECONDS: Final = (
    CLUSTER_JOIN_TIMEOUT_SECONDS
    + PRE_QUIESCE_UPLOAD_TIMEOUT_SECONDS
    + PRIMARY_QUIESCE_TIMEOUT_SECONDS
    + 3 * limits.ACTOR_CALL_TIMEOUT_SECONDS
)
_MAX_FAILURES_IN_REPORT: Final = 5
_MAX_BATCH_PASSES: Final = 3
"""How often a host is asked about many remaining primaries, before each gets a call of its own."""


class UploadOutcome(Enum):
    """How the final upload to cold storage ended. The values are what `raylite down` prints."""

    COMPLETE = "complete"
    COLD_STORAGE_OFF = "skipped: cold storage is off"
    SYSTEM_NOT_RUNNING = "skipped: raylite was not running"
    VERSION_MISMATCH = "skipped: the cluster has another version"
    FAILED = "failed"


class UploadReport(msgspec.Struct, frozen=True):
    """How the upload to cold storage at shutdown ended and, if writes may have been left out, the reason.

    Attributes:
        node_timeout_seconds: If Ray keeps running, the silence after which its head declares a node dead. Otherwise 0.
    """

    outcome: UploadOutcome
    reason: str = ""
    has_stopped_actors: bool = False
    node_timeout_seconds: int = 0

    def __str__(self) -> str:
        return (
            f"The latest writes may be missing from cold storage: {self.reason}. "
            "Those writes are still in the followers' journals, so keep every node's data directory. "
            "raylite uploads the writes when it is running and can reach cold storage."
        )


def upload_in_subprocess(cluster: ClusterFile, *, keeps_ray: bool = False) -> UploadReport:
    """Have a child process flush the catalogue and all databases that are not hibernating to cold storage.

    The child process has `UPLOAD_SUBPROCESS_TIMEOUT_SECONDS` to finish. Return how the upload ended.

    Args:
        cluster: How to join the cluster.
        keeps_ray: The caller does not stop Ray, so the child process also stops raylite's actors.
    """
    try:
        done = subprocess.run(
            [sys.executable, "-P", "-c", f"from {__name__} import main; main()"],
            input=msgspec.json.encode((cluster, keeps_ray)),
            # Under `uv run`, Ray would first upload the working directory.
            env=os.environ
            | {"PYTHONPATH": os.pathsep.join(map(str, sys.path)), "RAY_ENABLE_UV_RUN_RUNTIME_ENV": "0"},
            capture_output=True,
            timeout=UPLOAD_SUBPROCESS_TIMEOUT_SECONDS,
            check=False,
        )
    except subprocess.TimeoutExpired:
        return UploadReport(
            UploadOutcome.FAILED,
            f"the cluster did not respond within {UPLOAD_SUBPROCESS_TIMEOUT_SECONDS:g} s",
        )
    except OSError as error:
        return UploadReport(UploadOutcome.FAILED, f"the upload process could not start ({error})")
    if done.returncode == -signal.SIGALRM:
        return UploadReport(
            UploadOutcome.FAILED,
            f"Ray at {cluster.address} did not respond within {CLUSTER_JOIN_TIMEOUT_SECONDS} s",
        )
    try:
        return msgspec.json.decode(done.stdout.rpartition(b"\n")[2], type=UploadReport)
    except ValueError:
        last_line = done.stderr.decode(errors="replace").strip().rpartition("\n")[2]
        return UploadReport(
            UploadOutcome.FAILED, f"the upload process exited with status {done.returncode} ({last_line})"
        )


def main() -> None:
    """Run the child process that uploads to cold storage: read its request from stdin, and print its report."""
    cluster, keeps_ray = msgspec.json.decode(sys.stdin.buffer.read(), type=tuple[ClusterFile, bool])
    answer = os.fdopen(os.dup(1), "wb")
    os.dup2(2, 1)  # Ray prints cluster events to standard output
    report = _join_cluster_and_upload(cluster, keeps_ray=keeps_ray)
    if keeps_ray and nodes.is_connected():
        with nodes.cluster_lock("the start of the system", limits.ACTOR_CALL_TIMEOUT_SECONDS):
            previous_run.stop()
            upgrade_record.delete()
        report = msgspec.structs.replace(
            report, has_stopped_actors=True, node_timeout_seconds=head_status.read_node_timeout_seconds()
        )
    with answer:
        answer.write(b"\n" + msgspec.json.encode(report))
    os._exit(0)  # an orderly exit would wait for calls that hang


def _join_cluster_and_upload(cluster: ClusterFile, *, keeps_ray: bool) -> UploadReport:
    signal.alarm(CLUSTER_JOIN_TIMEOUT_SECONDS)
    try:
        if keeps_ray:  # otherwise the upload cannot be repeated, so it waits longer
            check_head_responds(cluster.address)
        with driver.as_command("raylite down"):
            system.connect_to_recorded_cluster(cluster)
        plan = nodes.load_registry_start_args()
    except UnsupportedVersion as error:
        return UploadReport(
            UploadOutcome.VERSION_MISMATCH, f"the cluster has {error.found}, but {error.supported}"
        )
    except Error as error:
        return UploadReport(UploadOutcome.FAILED, error.summary)
    if plan is None or nodes.has_system_stopped():
        return UploadReport(UploadOutcome.SYSTEM_NOT_RUNNING)
    primaries = ray_actors.list_actor_names("primary:")
    hosts = ray_actors.list_actor_names(HOST_ACTOR_NAME_PREFIX)
    signal.alarm(0)

    async def store_usage_and_upload() -> UploadReport:
        with contextlib.suppress(Error):
            await RegistryClient(ray_calls.call).perform(CollectUsage())
        if not plan.settings.cold:
            return UploadReport(UploadOutcome.COLD_STORAGE_OFF)
        return await upload_awake_databases(
            ray_calls.call, plan.record.registry_id, primaries, hosts, closing=True
        )

    return asyncio.run(store_usage_and_upload())


async def upload_awake_databases(
    call: ActorMethodCaller,
    registry_id: str,
    primaries: Sequence[str],
    hosts: Sequence[str] = (),
    *,
    closing: bool,
) -> UploadReport:
    """Upload the writes of the catalogue and of all awake (not hibernating) databases to cold storage.

    Args:
        call: Calls a method of a named actor.
        registry_id: The id of the catalogue, the internal database that lists all others.
        primaries: The primary actors to flush even if the registry cannot list the awake databases.
        hosts: The host actors, which run many primaries each, to flush in that case too.
        closing: Whether the cluster is stopped next. After a successful upload, each primary then stops
            accepting queries, and uploads the writes that it has accepted meanwhile.
    """
    # The catalogue goes last, but a database that cannot upload must not hold it or the others back.
    early: list[asyncio.Task[object]] = [
        *(
            asyncio.create_task(
                make_actor_proxy(
                    Primary, call, one, PRE_QUIESCE_UPLOAD_TIMEOUT_SECONDS
                ).flush_to_cold_storage()
            )
            for one in (*primaries, REGISTRY_ACTOR_NAME)
        ),
        *(
            asyncio.create_task(
                make_actor_proxy(Host, call, one, PRE_QUIESCE_UPLOAD_TIMEOUT_SECONDS).flush_to_cold_storage()
            )
            for one in hosts
        ),
    ]
    failures = await _upload_every_primary(
        call, registry_id, PRE_QUIESCE_UPLOAD_TIMEOUT_SECONDS, quiesces=False
    )
    for task in early:
        task.cancel()
    await asyncio.gather(*early, return_exceptions=True)
    if closing and not failures:
        failures = await _upload_every_primary(
            call, registry_id, PRIMARY_QUIESCE_TIMEOUT_SECONDS, quiesces=True
        )
    if not failures:
        return UploadReport(UploadOutcome.COMPLETE)
    named = [f"{actor} ({reason})" for actor, reason in sorted(failures.items())[:_MAX_FAILURES_IN_REPORT]]
    more = f" and {len(failures) - len(named)} more" if len(failures) > len(named) else ""
    return UploadReport(UploadOutcome.FAILED, f"the upload failed for {', '.join(named)}{more}")


async def _upload_every_primary(
    call: ActorMethodCaller, registry_id: str, seconds: float, *, quiesces: bool
) -> dict[str, str]:
    """Have the primary of each database that is not hibernating upload its log, and then the catalogue's primary.

    Failures are retried for up to `seconds`. Return the reasons for those that remain, by actor name. The
    databases are listed again after each round, because they may wake, hibernate or be deleted meanwhile.
    """
    silent = f"no response within {seconds:g} s"
    done: set[str] = set()
    failures: dict[str, str] = {}

    async def upload(primary: Primary, name: str, database_id: str) -> None:
        actor = REGISTRY_ACTOR_NAME if database_id == registry_id else primary_actor_name(name)
        try:
            if not quiesces:
                await primary.flush_to_cold_storage()
            elif await primary.quiesce(database_id, 0.0, False) is None:
                raise Unreachable(actor, "the primary is restarting")
        except Error as error:
            failures[actor] = error.summary
        else:
            done.add(database_id)
            del failures[actor]

    async def upload_guests(process: str, names: dict[str, str]) -> None:
        """A host answers for its dormant primaries in batches, because a call for each would outlast `seconds`."""
        host = make_actor_proxy(Host, call, process, seconds)
        for _ in range(_MAX_BATCH_PASSES if is_host(process) else 0):
            left = iter([*names.items()])
            while batch := dict(islice(left, GUESTS_PER_MESSAGE)):
                with contextlib.suppress(Error):  # the single calls report it
                    for database_id in await host.find_uploaded(batch, quiesces):
                        done.add(database_id)
                        del failures[primary_actor_name(names.pop(database_id))]
            if len(names) < GUESTS_PER_MESSAGE // 2:
                break
        await for_each_primary(call, {process: names}, upload, seconds)

    try:
        async with asyncio.timeout(seconds):
            while registry_id not in done:
                try:
                    awake = await RegistryClient(call).perform(ListAwakePrimaries(), seconds)
                except Error as error:
                    failures[REGISTRY_ACTOR_NAME] = error.summary
                else:
                    pending = {
                        process: {one: name for one, name in names.items() if one not in done}
                        for process, names in awake.items()
                    }
                    actors = [primary_actor_name(one) for names in pending.values() for one in names.values()]
                    failures = {one: failures.get(one, silent) for one in actors or [REGISTRY_ACTOR_NAME]}
                    if actors:
                        await asyncio.gather(*starmap(upload_guests, pending.items()))
                    else:
                        await upload(
                            make_actor_proxy(Primary, call, REGISTRY_ACTOR_NAME, seconds), "", registry_id
                        )
                if failures:
                    await asyncio.sleep(limits.RETRY_DELAY_SECONDS)
    except TimeoutError:
        return failures or {REGISTRY_ACTOR_NAME: silent}
    return {}
