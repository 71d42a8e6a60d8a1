"""Connects this process to a system, starts the system if necessary, and disconnects."""

from __future__ import annotations

import atexit
import os
import shutil
import time
import warnings
from collections.abc import Mapping
from contextlib import ExitStack, suppress
from pathlib import Path
from typing import Any

from raylite.client.process import InitOptions, process
from raylite.client.runtime import Runtime
from raylite.protocol import limits
from raylite.protocol.config import Config, check_settings_match_running_config, validate_setting_overrides
from raylite.protocol.errors import NotAllowed, Unreachable
from raylite.protocol.features.calls import IS_USER_FUNCTION_PROCESS_ENV_VAR, NESTED_CONNECTION_ERROR_ARGS
from raylite.protocol.hosting import PlacementMode
from raylite.protocol.regions import DEFAULT_SIMULATED_REGIONS, RegionSpec, parse_regions
from raylite.protocol.system import Settings, checked_hibernation_idle_seconds, retention_days_to_seconds
from raylite.router import backends
from raylite.router.background import background
from raylite.router.exit_order import postpone_ray_shutdown
from raylite.router.transport.caller import USED_AFTER_FORK_ERROR_ARGS
from raylite.runtime.platform.executor import run_in_daemon_thread
from raylite.runtime.platform.green_threads import refuse_greenlets
from raylite.runtime.platform.paths import data_directory
from raylite.runtime.ports.client import RayBackend, RayNodeOptions, SystemStartOptions


def init(
    address: str | None = None,
    *,
    data_dir: str | os.PathLike[str] | None = None,
    regions: RegionSpec | None = None,
    wan: bool = False,
    cold: str = "",
    hibernate: float = limits.HIBERNATE_SECONDS,
    retention: float = 0,
    settings: Mapping[str, float | str] | Config | None = None,
    placement: str | None = None,
    dashboard: bool = True,
    object_store_memory: int | None = None,
) -> None:
    """Connect this process to raylite, and start raylite if it is not running. Do nothing if already connected.

    `connect` calls `init` when necessary, so call `init` yourself only to pass options. The options `regions`,
    `cold`, `hibernate` and `retention` apply only when this call starts raylite. After `ray.shutdown()`, a call without
    arguments connects again with the previous options.

    Args:
        address: The address of a Ray cluster. It is ignored if this process has already called `ray.init`. By default,
            raylite uses `RAY_ADDRESS` if that variable is set, and otherwise the running cluster that is recorded in
            the data directory. Without either, raylite starts an embedded Ray node, which stops when this process
            exits. A program that has imported Ray and passes no option joins the cluster of `ray start` instead.
        data_dir: The data directory. The default is `RAYLITE_DATA`, or `~/.raylite` if that variable is not set.
        regions: The regions to simulate, as names or as a mapping from name to `(latitude, longitude)`. The default
            for an embedded node is `enam`, `weur` and `apac`.
        wan: Whether to delay messages between the simulated regions by realistic round-trip times. On a Ray
            cluster of one node, it implies the default `regions`.
        cold: The location of cold storage: a directory that all nodes share, a URL (`s3://`, `gs://` or `az://`), or
            `"off"`. The default is the previous setting. On the first start, the default is a subdirectory of the data
            directory.
        hibernate: The number of idle seconds after which a database hibernates. With 0, only a full host hibernates
            databases.
        retention: The number of days of history to keep for time travel. 0 keeps the previous setting, or selects 30
            days on the first start.
        settings: Timeouts and limits, as a mapping such as `{"transaction_seconds": 120}` or as a `Config`. They are
            stored in the data directory, and a setting that the mapping omits keeps its previous value. If raylite is
            already running, the given values must match its settings.
        placement: Where databases run, unless they have their own placement: `"dedicated"` in their own Ray actors,
            `"shared"` in hosts, or `"auto"` in either. `"isolated"` is like `"dedicated"`, but does not use a host even
            during a failover. This is the setting `placement`, and it takes precedence over the value
            in `settings`. The default is the previous setting, or `"auto"` on the first start.
        dashboard: Whether an embedded Ray node runs Ray's dashboard, which starts in the background. Without it, the
            node needs less memory, but Ray's job and state APIs do not work.
        object_store_memory: The size in bytes of an embedded Ray node's object store. The default is Ray's: 30% of the
            available memory, which is used only as your program stores objects.

    Raises:
        Unreachable: The Ray cluster or raylite did not respond.
        Unauthorized: This process does not have the secret token that the cluster uses for authentication.
        InvalidName: A region's name or coordinates are invalid.
        ParameterError: `cold`, `hibernate`, `retention`, `settings`, `placement` or `object_store_memory` is invalid.
        NotAllowed: This process uses Ray Client, or was forked from a process that was connected to raylite. Or
            the running system has other `settings` or another `placement`, or lacks the delays of `wan`. Or `wan` was
            given without `regions` on a cluster of several nodes.
        UnsupportedVersion: This release does not support the version of the cluster, a node or the stored data.

    Example:
        ```python
        raylite.init(data_dir="./data", regions=["weur", "apac"], retention=7)
        db = raylite.connect("shop", create=True)
        ```
    """
    forbid_inside_database_call()
    if process.is_forked:
        raise NotAllowed(*USED_AFTER_FORK_ERROR_ARGS)
    path = data_directory(data_dir) if data_dir else None
    options = InitOptions(
        address,
        path,
        regions,
        wan,
        cold,
        hibernate,
        retention,
        setting_overrides(settings, placement),
        RayNodeOptions(dashboard, object_store_memory),
    )
    with process.connect_disconnect_lock:
        if process.settings is not None and process.is_connected:
            _check_options_apply(options, process.settings)
            return
        clean_up_after_ray_shutdown()
        if process.was_ended_by_ray_shutdown and options == InitOptions():
            _reconnect_after_ray_shutdown()
        else:
            _join_or_start_system(options, address)


def _check_options_apply(options: InitOptions, running: Settings) -> None:
    """Raise `NotAllowed` if the running system has other settings, or lacks the delays that the program expects."""
    check_settings_match_running_config(options.setting_overrides, running.config)
    if options.simulates_wan_latency and not running.simulates_wan_latency:
        raise NotAllowed(
            "`wan=True` while raylite is running without simulated delays",
            "Stop raylite with `raylite down`, and call `raylite.init` before `raylite.connect`. Or omit `wan`.",
        )


def _reconnect_after_ray_shutdown() -> None:
    """Reconnect to the raylite system that this process used before `ray.shutdown()`, to find the same databases."""
    # The program may have given the address to `ray.init` only.
    ray_address = backends.load_ray_backend().previous_cluster_address() or process.init_options.ray_address
    try:
        _join_or_start_system(process.init_options, ray_address)
    except BaseException:
        # Otherwise a retry would start a system in the default directory.
        process.was_ended_by_ray_shutdown = True
        raise


def _join_or_start_system(options: InitOptions, address: str | None) -> None:
    """Join or start a system in the Ray cluster at `address`."""
    path = data_directory(options.data_dir)
    seconds = checked_hibernation_idle_seconds(options.hibernate_after_idle_seconds)
    retention_seconds = retention_days_to_seconds(options.history_retention_days)
    names, regions = parse_regions(
        options.regions if options.regions is not None else DEFAULT_SIMULATED_REGIONS
    )
    start_options = SystemStartOptions(
        names,
        options.regions is not None,
        regions,
        options.simulates_wan_latency,
        options.cold_storage_location,
        seconds,
        retention_seconds,
        options.setting_overrides,
    )
    with ExitStack() as undo:
        undo.callback(shutdown)
        ray = _connect_to_ray(address, path, options)
        joined = ray.settings_of_running_system() or ray.start_system(path, start_options)
        _check_options_apply(options, joined)
        process.settings = joined
        if ray.owns_local_ray_node:
            register_shutdown_at_exit()
        undo.pop_all()


def _connect_to_ray(address: str | None, path: Path, options: InitOptions) -> RayBackend:
    """Connect this process to a Ray cluster, and return the connection.

    `options` are saved, so that the process can reconnect after `ray.shutdown()`.
    """
    refuse_greenlets("connecting to raylite on Ray")
    if process.pid_that_connected_to_ray not in (0, os.getpid()):
        # Ray's threads outlive `ray.shutdown()`, but not a fork.
        raise NotAllowed(*USED_AFTER_FORK_ERROR_ARGS)
    ray = process.backend = backends.load_ray_backend()
    joins_default = backends.does_program_use_ray() and options == InitOptions()
    ray.connect(address, path, options.cold_storage_location, options.ray_node, joins_default=joins_default)
    postpone_ray_shutdown()
    process.pid_that_joined_system = process.pid_that_connected_to_ray = os.getpid()
    process.init_options = options
    return ray


def clean_up_after_ray_shutdown() -> None:
    """Clean up this process's raylite state if `ray.shutdown()` has ended its connection to the cluster."""
    if process.settings is not None and not process.is_connected:
        backends.load_ray_backend().keep_ray_connected_on_close()  # a newer connection to Ray belongs to the program
        shutdown()
        process.was_ended_by_ray_shutdown = True


def setting_overrides(settings: Mapping[str, Any] | Config | None, placement: str | None) -> dict[str, Any]:
    """Return the settings that were passed to `raylite.init` or `raylite.local`, which override the defaults."""
    overrides: dict[str, Any] = validate_setting_overrides(settings)
    if placement is not None:
        overrides["placement"] = PlacementMode.parse(placement).value
    return overrides


def join_running_system(data_dir: str | os.PathLike[str] | None = None) -> None:
    """Connect this process to the raylite system that runs for this data directory or at `RAY_ADDRESS`.

    Never start a system: raise `Unreachable` if none is running.
    """
    _join_system_by_data_dir(data_directory(data_dir), use_current=False)


def join_system_of_unpickled_handle(data_dir: str) -> None:
    """Connect this process to the running raylite system that an unpickled database handle belongs to.

    A Ray connection that this process already has may be used.
    """
    _join_system_by_data_dir(Path(data_dir), use_current=True)


def forbid_inside_database_call() -> None:
    """Raise `NotAllowed` if this is a child process that runs users' functions for `Database.call`."""
    if IS_USER_FUNCTION_PROCESS_ENV_VAR in os.environ:
        raise NotAllowed(*NESTED_CONNECTION_ERROR_ARGS)


def _join_system_by_data_dir(path: Path, *, use_current: bool) -> None:
    forbid_inside_database_call()
    with process.connect_disconnect_lock, ExitStack() as undo:
        if process.is_connected:
            return
        clean_up_after_ray_shutdown()
        undo.callback(shutdown)
        if backends.load_ray_backend().can_join_cluster(path, use_current=use_current):
            process.settings = _connect_to_ray(
                None, path, InitOptions(data_dir=path)
            ).settings_of_running_system()
        if process.settings is None:
            raise Unreachable(
                f"data directory {path}", "raylite is not running", "Start it with `raylite up`."
            )
        undo.pop_all()


def register_shutdown_at_exit() -> None:
    """Register `shutdown` to run at interpreter exit, after all non-daemon threads have ended.

    `atexit` runs the newest handler first. Calling this function again after a Ray node has started
    therefore makes `shutdown` run before the handlers that stop that node.
    """
    atexit.unregister(shutdown)
    atexit.register(shutdown)


def shutdown() -> None:
    """Disconnect this process from raylite. If this process started raylite, with `init` or `local`, stop raylite too.

    Data is kept, except in the temporary directory of `local`. Existing database handles become unusable. In a forked
    child process, the call does nothing.

    If `init` started an embedded Ray node, `shutdown` first uploads all acknowledged writes to cold storage. If the
    upload fails, `shutdown` issues a `RuntimeWarning` and still stops the node, and the writes remain in the data
    directory.

    A process that started an embedded node or a local system calls `shutdown` automatically when it exits.
    """
    if process.is_forked:
        return
    with process.connect_disconnect_lock:
        backend = process.backend
        settings = process.settings
        warning = ""
        try:
            _close_runtimes()  # they report their last in-process reads
            if backend is not None and settings is not None:
                warning = backend.flush_to_cold_storage()
        finally:
            _disconnect()
    if warning and settings is not None and settings.cold:
        warnings.warn(f"raylite was stopped. {warning}", RuntimeWarning, stacklevel=2)


def _close_runtimes() -> None:
    runtimes = process.runtimes_by_event_loop
    process.runtimes_by_event_loop = {}
    for loop, runtime in list(runtimes.items()):
        if loop is background.loop_if_started:
            background.run(runtime.close())
        else:  # the program's own loop, which may be running on this thread
            with suppress(RuntimeError):  # the loop is closed
                loop.call_soon_threadsafe(runtime.schedule_close)


def _disconnect() -> None:
    with process.connect_disconnect_lock:
        _close_runtimes()
        process.settings = None
        if process.backend is not None:
            process.backend.close()
            process.backend = process.in_process_backend = None
        if process.temporary_data_dir is not None:
            _remove_directory(process.temporary_data_dir)
            process.temporary_data_dir = None
        process.pid_that_joined_system = 0
        process.was_ended_by_ray_shutdown = False


def _remove_directory(folder: Path) -> None:
    """Delete a directory. Retry, because an upload that is still running may create files in it."""
    until = time.monotonic() + limits.CONNECTION_CLOSE_TIMEOUT_SECONDS
    while folder.exists():
        try:
            shutil.rmtree(folder)
        except OSError:
            if time.monotonic() > until:
                raise
            time.sleep(0.01)  # an upload does not signal its end


async def system_settings_async() -> Settings:
    """Return the system's settings. If the process is not connected yet, connect first on a worker thread."""
    joined = process.settings
    if joined is None or process.is_forked or not process.is_connected:
        return await run_in_daemon_thread(settings)
    return joined


def settings() -> Settings:
    """Return the settings of this process's system. Join or start a system first if necessary."""
    init()
    assert process.settings is not None, "init raises or sets it"
    return process.settings


def uses_in_process_system() -> bool:
    """Return whether this process uses an in-process system that `raylite.local` started."""
    return process.in_process_backend is not None


async def joined_runtime() -> Runtime:
    """Return the running event loop's connections to this process's system. Join or start one if necessary."""
    return await process.runtime_for_running_loop(await system_settings_async())
