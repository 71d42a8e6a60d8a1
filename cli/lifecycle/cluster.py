"""`raylite up`, `down` and `recover`: start a private Ray head node, and stop only the processes that were started."""

from __future__ import annotations

import os
import random
import secrets
import shutil
import signal
import subprocess
import sys
import tempfile
import time
import warnings
from collections.abc import Callable, Iterator, Mapping
from contextlib import ExitStack, contextmanager
from itertools import islice
from pathlib import Path
from typing import TypeVar

import msgspec

from raylite.actors.cluster import (
    cold_check,
    final_upload,
    local_clusters,
    nodes,
    previous_run,
    processes,
    ray_node,
    ray_private,
    system,
    upgrade_record,
)
from raylite.actors.cluster.final_upload import UploadOutcome, UploadReport
from raylite.actors.cluster.head_probe import check_head_responds
from raylite.actors.cluster.system import RAY_NODE_ENVIRONMENT_VARIABLES, ClusterFile
from raylite.actors.cluster.upgrade import environments
from raylite.actors.startup import cold_location, data_format
from raylite.actors.startup.data_directory import DataDirectory
from raylite.cli.printing import output
from raylite.cli.printing.escaping import escape_control_characters
from raylite.cli.printing.progress import show_progress_spinner
from raylite.client.moments import format_time_us
from raylite.client.monitoring.wording import warn_of_unwatched_nodes
from raylite.protocol import limits
from raylite.protocol.config import check_settings_match_running_config, config_with_overrides
from raylite.protocol.errors import Error, NotAllowed, Unreachable
from raylite.protocol.rebuilt import RebuiltDatabase
from raylite.protocol.regions import DEFAULT_SIMULATED_REGIONS, Regions, parse_regions
from raylite.protocol.system import Settings, checked_hibernation_idle_seconds, retention_days_to_seconds
from raylite.runtime.platform.machine import socket_temp_directory
from raylite.runtime.platform.paths import data_directory
from raylite.runtime.ports.client import DEFAULT_RAY_NODE, RayNodeOptions

ResultT = TypeVar("ResultT")
SystemStartFunction = Callable[[DataDirectory, tuple[str, ...], Regions], ResultT]
"""A function that starts a system in the joined Ray cluster, given its data directory and virtual regions."""


class RecoveredDatabase(msgspec.Struct, frozen=True):
    """The point up to which one database was recovered.

    Attributes:
        time: The time of the last recovered write, or "" if no data of the database was found.
        problem: Why the database was not recovered, or "".
    """

    name: str
    id: str
    bookmark: str
    time: str
    problem: str

    @classmethod
    def from_rebuilt_database(cls, one: RebuiltDatabase) -> RecoveredDatabase:
        """Convert the registry actor's recovery result for one database to the form that the CLI prints."""
        how = one.rebuilt
        time = format_time_us(how.time_us) if how.time_us else ""
        return cls(one.name, one.database_id, how.bookmark, time, how.problem)

    def __str__(self) -> str:
        if self.problem:
            return f"{self.name} ({self.id}): not recovered: {self.problem}"
        when = self.time or "the database is empty, because none of its writes were found"
        return f"{self.name} ({self.id}): recovered up to bookmark {self.bookmark} ({when})"


class RecoveredSystem(msgspec.Struct, frozen=True):
    """The result of rebuilding all databases from cold storage, as `raylite recover` prints it.

    Attributes:
        address: The address of the Ray cluster.
        data: The path of the data directory.
        databases: The point up to which each database was recovered.
        unnamed: The ids of databases in cold storage that were not recovered, because the rebuilt
            catalogue of databases does not list them.
    """

    address: str
    data: str
    databases: list[RecoveredDatabase]
    unnamed: list[str]


class _StartOptions(msgspec.Struct, frozen=True):
    """The options of `raylite up`. An omitted option is empty, zero or None."""

    regions: str
    cold_storage_location: str
    hibernate_seconds: float | None
    retention_seconds: float
    simulates_wan_latency: bool | None
    setting_overrides: Mapping[str, float | str] | None
    object_store_bytes: int | None = None
    accepts_cold_loss: bool = False

    def check_matches_running_system(self, running: Settings) -> None:
        """Raise `NotAllowed` if an option of `raylite up` differs from the running system, which would ignore it."""
        check_settings_match_running_config(self.setting_overrides, running.config)
        differs = {
            "--regions": self.regions and parse_regions(self.regions)[0] != running.simulated_region_names,
            "--cold": self.cold_storage_location
            and cold_location.absolute_cold_storage_address(self.cold_storage_location)
            != (running.cold or cold_location.COLD_STORAGE_OFF),
            "--accept-cold-loss": self.accepts_cold_loss,
            "--hibernate": self.hibernate_seconds is not None
            and self.hibernate_seconds != running.hibernate_seconds,
            "--retention": self.retention_seconds and self.retention_seconds != running.retention_seconds,
            "--object-store-memory": self.object_store_bytes
            and self.object_store_bytes != nodes.own_object_store_bytes(),
            "--wan": self.simulates_wan_latency and not running.simulates_wan_latency,
            "--no-wan": self.simulates_wan_latency is False and running.simulates_wan_latency,
        }
        if changed := [option for option, is_different in differs.items() if is_different]:
            raise NotAllowed(
                f"changing {' and '.join(changed)} while raylite is running",
                "Stop raylite, then start it with the new options. `raylite upgrade` changes some without a stop.",
            )


def start_raylite_system(
    data_dir: Path | None,
    regions: str,
    cold: str,
    hibernate: float | None,
    retention: float,
    *,
    wan: bool | None,
    overrides: Mapping[str, float | str] | None = None,
    node: RayNodeOptions = DEFAULT_RAY_NODE,
    expected_nodes: int = 0,
    accepts_cold_loss: bool = False,
) -> dict[str, object]:
    """Start raylite on a data directory unless it is running, and return the cluster's details to print.

    raylite runs on the Ray cluster at RAY_ADDRESS if that is set, and otherwise on a new Ray head node. If `wan`
    is None, simulated regions keep the previous choice, and a cluster's own regions get no delays.
    """
    seconds = checked_hibernation_idle_seconds(limits.HIBERNATE_SECONDS if hibernate is None else hibernate)
    kept = retention_days_to_seconds(retention)
    options = _StartOptions(
        regions, cold, hibernate, kept, wan, overrides, node.object_store_bytes, accepts_cold_loss
    )
    path = data_directory(data_dir)
    data_format.check_stored_format_versions(path, cold_location.absolute_cold_storage_address(cold))
    recorded = find_running_cluster(path)
    if recorded is not None and not recorded.pids and "RAY_ADDRESS" in os.environ:
        recorded = None
    if recorded is not None:
        if recorded.dashboard and not node.dashboard:
            raise NotAllowed("--no-dashboard while the dashboard is running", "Run `raylite down` first.")
        if (problems := _check_cluster_matches_options(recorded, options)) is not None:
            _report_cold_storage_problems(problems, cold)
            return _cluster_details_for_display(path, recorded, started=False)
    if "RAY_ADDRESS" not in os.environ:  # fail before a head node is started
        config_with_overrides(overrides, DataDirectory(path).read_config())

    def start(
        directory: DataDirectory, virtual: tuple[str, ...], region_locations: Regions
    ) -> tuple[bool, str]:
        settings = system.running_system_settings()  # None if that cluster was restarted
        is_new = settings is None
        if settings is not None:
            options.check_matches_running_system(settings)
        else:
            virtual = system.regions_to_simulate(virtual, wan=bool(wan))
            has_delays = bool(virtual) and directory.read_wan() if wan is None else wan
            previous_run.wait_until_ended()
            environments.choose_environment_for_restart()
            upgrade_record.delete()
            settings = system.start_system(
                directory,
                virtual,
                region_locations,
                wan=has_delays,
                cold=cold,
                hibernate_seconds=seconds,
                retention_seconds=kept,
                overrides=overrides,
                take_autoscaled=True,
                expected_nodes=expected_nodes,
                accepts_cold_loss=accepts_cold_loss,
            )
            directory.store_wan(has_delays)
        # A head node that this command started shares its environment, so only other clusters need the check.
        return is_new, cold_check.find_cold_storage_problems(settings) if "RAY_ADDRESS" in os.environ else ""

    _, (is_new, problems) = _start_cluster(
        path, regions, "Starting raylite", start, node=node, running=recorded
    )
    _report_cold_storage_problems(problems, cold)
    return _cluster_details_for_display(path, system.read_cluster_file(path), started=is_new)


def _report_cold_storage_problems(text: str, given: str) -> None:
    """Report nodes that cannot use cold storage: as an error if the user passed `--cold`, otherwise as a warning."""
    if not text:
        return
    if given:
        raise Error(text)
    output.print_note(escape_control_characters(f"Warning: {text}"))


def _check_cluster_matches_options(cluster: ClusterFile, options: _StartOptions) -> str | None:
    """Check that a running cluster matches this raylite version and the options of `raylite up`.

    Return a message about the nodes that cannot use the cold storage that `--cold` named, or None if only Ray runs.

    Raises:
        UnsupportedVersion: The cluster has another version.
        NotAllowed: The cluster has other settings.
    """
    check_head_responds(cluster.address)
    try:
        system.connect_to_recorded_cluster(cluster)
        settings = system.running_system_settings()
        if settings is not None:
            options.check_matches_running_system(settings)
            return cold_check.find_cold_storage_problems(settings) if options.cold_storage_location else ""
    finally:
        system.disconnect_from_ray()
    return None


def _cluster_details_for_display(
    path: Path, found: ClusterFile | None, *, started: bool
) -> dict[str, object]:
    """Return the cluster details that `raylite up` prints."""
    assert found is not None, "it was recorded"
    facts: dict[str, object] = {"address": found.address, "data": str(path), "started": started}
    if started and DataDirectory(path).read_wan():
        facts["wan"] = True
    if found.dashboard:
        facts["dashboard"] = found.dashboard
    if found.pids:
        facts["token"] = found.token
    return facts


def start_system_from_cold_storage(
    data_dir: Path | None,
    regions: str,
    cold: str,
    discarded: str,
    *,
    wan: bool,
    retention: float = 0.0,
    overrides: Mapping[str, float | str] | None = None,
    with_report: bool = True,
) -> RecoveredSystem:
    """Start a raylite system as `raylite up` does, but rebuild its databases from cold storage alone.

    The report has the point up to which each database was recovered, and is read while the system serves. If an
    earlier recovery has already started the system, return that recovery's result.
    """
    path = data_directory(data_dir)
    kept = retention_days_to_seconds(retention)

    def start(directory: DataDirectory, virtual: tuple[str, ...], region_locations: Regions) -> Settings:
        settings = system.running_system_settings() or system.recover_system_from_cold_storage(
            directory,
            system.regions_to_simulate(virtual, wan=wan),
            region_locations,
            wan=wan,
            cold=cold,
            discarded=discarded,
            overrides=overrides,
            retention_seconds=kept,
        )
        plan = nodes.load_registry_start_args()
        if not (plan and plan.record.rebuilt):
            raise NotAllowed(
                "Recovering a system that is already running",
                "To rebuild one database, run `raylite recover NAME`. "
                "To rebuild all databases from cold storage, stop the system and use an empty data directory.",
            )
        _StartOptions("", "", None, kept, None, overrides).check_matches_running_system(settings)
        if wan:
            directory.store_wan(settings.simulates_wan_latency)
        return settings

    data_format.check_stored_format_versions(path, cold_location.absolute_cold_storage_address(cold))
    address, settings = _start_cluster(
        path, regions, "Recovering from cold storage", start, running=find_running_cluster(path)
    )
    if not with_report:
        return RecoveredSystem(address, str(path), [], [])
    started = system.read_cluster_file(path)
    assert started is not None, "it was recorded"
    try:
        with show_progress_spinner("raylite is serving. Reading the report") as step:
            system.connect_to_recorded_cluster(started)
            found, unnamed = system.fetch_recovery_report(settings, step)
    finally:
        system.disconnect_from_ray()
    return RecoveredSystem(
        address, str(path), [RecoveredDatabase.from_rebuilt_database(one) for one in found.databases], unnamed
    )


def stop_raylite_system(data_dir: Path | None) -> dict[str, object]:
    """Upload all acknowledged writes to cold storage, then stop only the processes that `start_raylite_system` started.

    A Ray cluster that `start_raylite_system` only joined keeps running, without raylite's actors. Return the
    data directory, the ids of the stopped processes and the upload's outcome, for printing.

    Raises:
        Error: The upload failed. The processes were stopped all the same.
        Unreachable: A Python program is running raylite on a Ray node that the program started itself.
    """
    path = data_directory(data_dir)
    recorded = system.read_cluster_file(path)
    with show_progress_spinner("Stopping raylite") as step, ExitStack() as cleanup:
        if recorded is not None and not recorded.pids:
            directory = DataDirectory(path)
            directory.lock()
            cleanup.callback(directory.unlock)
        step("uploading to cold storage")
        report = _flush_to_cold_storage_before_stop(recorded)
        ended: list[int] = []
        if recorded is not None and (recorded.pids or not recorded.is_joinable):
            step("stopping the Ray head node and its processes")
            ended = _stop_head_and_remove_cluster_file(path, recorded)
    if warning := warn_of_unwatched_nodes(report.node_timeout_seconds):
        print(warning, file=sys.stderr)
    has_stopped = bool(ended) or report.has_stopped_actors
    if report.outcome is UploadOutcome.VERSION_MISMATCH and has_stopped:  # the usual first step of an upgrade
        print(f"Warning: {report}", file=sys.stderr)
    elif report.reason:
        raise Error(f"{'raylite was stopped' if has_stopped else 'Nothing was stopped'}. {report}")
    return {"data": str(path), "ended": ended, "upload": report.outcome.value}


def _flush_to_cold_storage_before_stop(recorded: ClusterFile | None) -> UploadReport:
    """Upload the latest writes to cold storage before a shutdown, and return the upload's outcome.

    The upload runs on the first of these Ray clusters that exists: the one that `raylite up` started,
    the one at RAY_ADDRESS, and the one that `raylite up` joined.
    """
    if recorded is not None and not recorded.starting and recorded.live_processes():
        if not recorded.is_joinable:
            return UploadReport(UploadOutcome.FAILED, f"Ray does not respond at {recorded.address}")
        return final_upload.upload_in_subprocess(recorded)
    address = os.environ.get("RAY_ADDRESS")
    if address and address != "local":  # "local" would start a new cluster
        return final_upload.upload_in_subprocess(ClusterFile(address, "", ()), keeps_ray=True)
    if recorded is not None and not recorded.pids and recorded.is_joinable:
        return final_upload.upload_in_subprocess(recorded, keeps_ray=True)
    return UploadReport(UploadOutcome.SYSTEM_NOT_RUNNING)


def find_running_cluster(path: Path) -> system.ClusterFile | None:
    """Return the running Ray cluster that the data directory records, or None. Create the directory if necessary."""
    DataDirectory(path).ensure_exists()
    recorded = system.read_cluster_file(path)
    return recorded if recorded is not None and recorded.is_joinable else None


def _start_cluster(
    path: Path,
    regions: str,
    what: str,
    start: SystemStartFunction[ResultT],
    *,
    node: RayNodeOptions = DEFAULT_RAY_NODE,
    running: ClusterFile | None = None,
) -> tuple[str, ResultT]:
    """Join `running` or the cluster at RAY_ADDRESS, or start a head node, and call `start` to start raylite's actors.

    Return the cluster's address and the result of `start`. After an error, a head node that this function
    started is stopped. If that cleanup does not run, the next start stops the leftover processes.
    """
    existing = os.environ.get("RAY_ADDRESS")
    names, region_locations = parse_regions(regions.split(",") if regions else DEFAULT_SIMULATED_REGIONS)
    with defer_python_warnings(), show_progress_spinner(what) as step, ExitStack() as undo:

        def enter() -> ClusterFile:
            if running is not None:
                return running
            _stop_leftover_processes(path)
            if existing is not None:
                step(f"connecting to the Ray cluster at {existing}")
                return ClusterFile(existing, "", ())
            step("starting a Ray head node")
            local_clusters.check_no_other_cluster_uses(DataDirectory(path))
            # A cluster that holds them keeps its cluster.json.
            DataDirectory(path).wait_until_journals_unlocked()
            found = start_ray_head_node(path, node)
            undo.callback(_stop_head_and_remove_cluster_file, path, found)
            system.write_cluster_file(path, msgspec.structs.replace(found, starting=True))
            return found

        def work(directory: DataDirectory) -> ResultT:
            step("starting the followers, the registry and the routing actor")
            if existing is None and running is None:
                return start(directory, names, region_locations)
            with nodes.cluster_lock("the start of the system", limits.BOOTSTRAP_WAIT_SECONDS):
                return start(
                    directory, names if regions or (running and running.pids) else (), region_locations
                )

        done = run_while_connected_to_ray(path, enter, work)
        undo.pop_all()
        started = system.read_cluster_file(path)
        if started is not None and started.pids and _may_become_default(path):
            local_clusters.make_default(started.address)
        if started is not None and started.dashboard:
            step("waiting for Ray's dashboard")
            _wait_for_dashboard(started.dashboard)
    return done


def _may_become_default(path: Path) -> bool:
    """Return whether a bare `ray.init()` should join this directory's head node.

    That would lead a bare `raylite.connect` to the wrong databases, unless it means this directory too. With TLS, Ray
    cannot join the recorded spelling of the address.
    """
    return path == data_directory(None) and not ray_node.uses_tls() and not local_clusters.default_address()


def _wait_for_dashboard(url: str) -> None:
    """Wait until the dashboard listens, so that the next command can submit a job. Queries work in the meantime."""
    deadline = time.monotonic() + limits.PROCESS_START_TIMEOUT_SECONDS
    while not local_clusters.is_listening(url.removeprefix("http://")):
        if time.monotonic() > deadline:
            warnings.warn(f"raylite is running, but Ray's dashboard did not start at {url}.", stacklevel=1)
            return
        time.sleep(PROCESS_POLL_INTERVAL_SECONDS)


@contextmanager
def defer_python_warnings() -> Iterator[None]:
    """Collect the Python warnings of a `with` block, and print them at its end without source locations."""
    with warnings.catch_warnings(record=True) as caught:
        try:
            yield
        finally:
            for one in caught:
                output.print_note(escape_control_characters(f"Warning: {one.message}"))


def _stop_leftover_processes(path: Path) -> None:
    """Stop the Ray processes left by an interrupted `raylite up` or a dead head node. Raise if the head still runs."""
    recorded = system.read_cluster_file(path)
    if recorded is None:
        return
    if not recorded.starting and set(recorded.pids).intersection(recorded.live_processes()):
        recorded.raise_if_processes_remain(path)
    stop_ray_head_node(recorded)


def _stop_head_and_remove_cluster_file(path: Path, cluster: ClusterFile) -> list[int]:
    ended = stop_ray_head_node(cluster)
    system.remove_cluster_file(path, cluster)
    return ended


def run_while_connected_to_ray(
    path: Path, enter: Callable[[], ClusterFile], work: Callable[[DataDirectory], ResultT]
) -> tuple[str, ResultT]:
    """Lock the data directory, connect to the Ray cluster that `enter` returns, and call `work`.

    Return the cluster's actual address (never "auto") and the result of `work`. The address is also saved
    in the data directory.
    """
    directory = DataDirectory(path)
    directory.lock()
    try:
        found = enter()
        if not found.pids:  # a head that raylite has just started may be slow
            check_head_responds(found.address)
        system.connect_to_recorded_cluster(found)
        done = work(directory)
        address = nodes.address()
        system.write_cluster_file(path, msgspec.structs.replace(found, address=address))
    finally:
        system.disconnect_from_ray()
        directory.unlock()
    return address, done


RAY_TEMP_DIR_PREFIX = "raylite-"
PROCESS_STOP_TIMEOUT_SECONDS = 15.0
PROCESS_POLL_INTERVAL_SECONDS = 0.1
_HEAD_NODE_PORT_RANGE = range(20_000, 32_768)
"""The ports for a new head node: above those of Ray's workers, and below Linux's ephemeral ports."""
_MAX_PORT_PROBES = 200
_LONGEST_RAY_SOCKET_SUBPATH_BYTES = 87
"""The length of Ray's longest socket path within the temporary directory: `raylite-*/session_*/sockets/NAME`."""


def start_ray_head_node(data_dir: Path, node: RayNodeOptions = DEFAULT_RAY_NODE) -> ClusterFile:
    """Run `ray start --head --block` in a new process session. Raise `Unreachable` if the head node does not start.

    The node gets its own temporary directory and free ports, so it does not disturb other Ray clusters here.
    """
    host = ray_node.node_ip()
    token = _choose_token()
    temp_dir = tempfile.mkdtemp(
        prefix=RAY_TEMP_DIR_PREFIX, dir=socket_temp_directory(_LONGEST_RAY_SOCKET_SUBPATH_BYTES)
    )
    ports = find_free_ports(7, host)
    if _may_become_default(data_dir):
        ports[1] = ray_node.first_free_dashboard_port()
    command = [
        *ray_node.RAY_COMMAND, "start", "--head", "--block",
        f"--node-ip-address={host}", f"--port={ports[0]}", f"--dashboard-port={ports[1]}",
        f"--ray-client-server-port={ports[2]}", f"--dashboard-agent-listen-port={ports[3]}",
        # With fixed ports, the raylet does not wait for its agents. See `ray_node._add_dashboard_agent_port_flag`.
        f"--dashboard-agent-grpc-port={ports[4]}", f"--metrics-export-port={ports[5]}",
        f"--runtime-env-agent-port={ports[6]}",
        f"--temp-dir={temp_dir}", "--disable-usage-stats",
        *((f"--object-store-memory={node.object_store_bytes}",) if node.object_store_bytes else ()),
        *(() if node.dashboard else ("--include-dashboard=false",)),
    ]  # fmt: skip
    environment = (
        RAY_NODE_ENVIRONMENT_VARIABLES | os.environ | {"RAY_AUTH_MODE": "token", "RAY_AUTH_TOKEN": token}
    )
    environment |= ray_node.env_vars_for_node_ip(host)
    with open(data_dir / "ray.log", "wb") as log:
        process = subprocess.Popen(
            command, stdin=subprocess.DEVNULL, stdout=log, stderr=log, env=environment, start_new_session=True
        )
    address = ray_node.zero_pad_loopback_ip(f"{host}:{ports[0]}")
    dashboard = f"http://{ray_node.LOOPBACK_IP}:{ports[1]}" if node.dashboard else ""
    cluster = ClusterFile(
        address, token, (process.pid,), temp_dir, dashboard=dashboard, python_prefix=sys.prefix
    )
    with ExitStack() as undo:
        undo.callback(stop_ray_head_node, cluster)
        _wait_for_head_start(process, temp_dir, data_dir / "ray.log")
        undo.pop_all()
    return cluster


def _choose_token() -> str:
    """Return Ray's stored token, or a new one for this start if Ray can neither read nor store one."""
    try:
        return ray_private.ensure_stored_token()
    except (RuntimeError, OSError) as error:
        warnings.warn(f"Ray's tools need the token that `raylite up --json` shows: {error}", stacklevel=1)
        return secrets.token_hex(32)


def stop_ray_head_node(cluster: ClusterFile) -> list[int]:
    """Stop the processes that `start_ray_head_node` started and their descendants, and return their process ids.

    Their temporary directory is removed once no process uses it.
    """
    if cluster.pids:
        local_clusters.withdraw_default(cluster.address)
    chosen = cluster.live_processes()
    family = sorted({one for pid in chosen for one in (pid, *descendant_pids(pid))})
    # A running `ray start` stops its children in order. Orphans need a signal each.
    for pid in set(chosen).intersection(cluster.pids) or chosen:
        _send_signal(pid, signal.SIGTERM)
    if not wait_for_processes_to_exit(family, PROCESS_STOP_TIMEOUT_SECONDS):
        for pid in family:
            _send_signal(pid, signal.SIGKILL)
        if not wait_for_processes_to_exit(family, PROCESS_STOP_TIMEOUT_SECONDS):
            left = ", ".join(str(pid) for pid in family if processes.find_process(pid))
            raise Error(
                f"Processes {left} did not exit after SIGKILL. Data is kept. Run `raylite down` again."
            )
    remove_unused_temp_dir(cluster.temp_dir, PROCESS_STOP_TIMEOUT_SECONDS)
    return family


def remove_unused_temp_dir(temp_dir: str, seconds: float = 0.0) -> None:
    """Remove a Ray head node's temporary directory, after waiting up to `seconds` for its processes to exit.

    The directory is kept if a process still uses it, or if its name shows that raylite did not create it.
    """
    path = Path(temp_dir)
    if not path.name.startswith(RAY_TEMP_DIR_PREFIX):
        return
    users = [
        one.pid for one in processes.running_processes() if processes.command_line_contains(one.pid, temp_dir)
    ]
    if not users or wait_for_processes_to_exit(users, seconds):
        shutil.rmtree(path, ignore_errors=True)


def find_free_ports(count: int, host: str = ray_node.LOOPBACK_IP) -> list[int]:
    """Return `count` distinct ports that are free on both `host` and loopback.

    Ray binds some of the ports only seconds later. They are therefore not ephemeral ports, which the kernel could
    assign to another socket in the meantime.
    """
    candidates = random.SystemRandom().sample(_HEAD_NODE_PORT_RANGE, _MAX_PORT_PROBES)
    ports = list(islice((port for port in candidates if ray_node.is_port_free(host, port)), count))
    if len(ports) < count:
        raise Error(
            f"There are too few free ports from {_HEAD_NODE_PORT_RANGE[0]} to {_HEAD_NODE_PORT_RANGE[-1]} on {host}."
        )
    return ports


def descendant_pids(pid: int) -> Iterator[int]:
    """Return the process ids of all descendants of a process."""
    parents = {one.pid: one.parent_pid for one in processes.running_processes()}
    for child, parent in parents.items():
        ancestor: int | None = parent
        while ancestor is not None and ancestor != pid:
            ancestor = parents.get(ancestor)
        if ancestor == pid:
            yield child


def _wait_for_head_start(process: subprocess.Popen[bytes], temp_dir: str, log: Path) -> None:
    deadline = time.monotonic() + limits.PROCESS_START_TIMEOUT_SECONDS
    advice = f"See {log} for Ray's output, then run the command again."
    while time.monotonic() < deadline:
        if process.poll() is not None:
            lines = log.read_text(errors="replace").strip().splitlines()[-3:]
            reason = f"Ray exited with status {process.returncode} during startup: {' '.join(lines)}"
            raise Unreachable("the new Ray head node", reason, advice)
        if ray_private.has_node_started(temp_dir):  # the head's port opens long before a driver can join
            return
        time.sleep(PROCESS_POLL_INTERVAL_SECONDS)
    reason = f"Ray did not start within {limits.PROCESS_START_TIMEOUT_SECONDS:g} s"
    raise Unreachable("the new Ray head node", reason, advice)


def wait_for_processes_to_exit(pids: list[int], seconds: float) -> bool:
    """Wait up to `seconds` for these processes to exit, and return whether all of them did."""
    deadline = time.monotonic() + seconds
    while time.monotonic() < deadline:
        if not any(processes.find_process(pid) for pid in pids):
            return True
        # Poll, because `waitpid` works only for children of this process.
        time.sleep(PROCESS_POLL_INTERVAL_SECONDS)
    return False


def _send_signal(pid: int, number: signal.Signals) -> None:
    try:
        os.kill(pid, number)
    except ProcessLookupError:
        return
