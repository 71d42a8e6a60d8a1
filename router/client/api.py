"""`raylite.init`, `connect` and `connect_async`: how a process gets at a system."""

from __future__ import annotations

import asyncio
import atexit
import os
import shutil
import threading
import time
import warnings
from collections.abc import Awaitable, Callable, Mapping
from contextlib import ExitStack
from functools import partial
from pathlib import Path
from tempfile import mkdtemp
from typing import Any, Self, TypeVar
from weakref import WeakKeyDictionary

import cloudpickle
import msgspec

from raylite.actors import rpc
from raylite.actors.cluster import data_format, final_upload, handles, nodes, system
from raylite.actors.cluster.founding import DataDirectory
from raylite.actors.cluster.handles import RaySurroundings
from raylite.actors.cluster.local import LocalSystem, surroundings
from raylite.actors.executor import to_daemon_thread
from raylite.actors.registry.registry import Registry
from raylite.actors.registry.routing import Routing
from raylite.policies import limits
from raylite.policies.catalogue import DatabaseEntry, DatabasePage
from raylite.policies.config import DEFAULT_CONFIG, Config, check_running_config, checked_overrides
from raylite.policies.errors import (
    NoQuorum,
    NotAllowed,
    Unreachable,
)
from raylite.policies.hosting import PlacementMode
from raylite.policies.regions import DEFAULT, Given, parse
from raylite.policies.routing import RoutingPolicy
from raylite.policies.system import REGISTRY, ROUTING, Settings, checked_hibernation, checked_retention
from raylite.router.client.background import background
from raylite.router.client.caller import FORKED
from raylite.router.client.database import AsyncDatabase
from raylite.router.client.regions import check_region
from raylite.router.client.runtime import Runtime, own_region
from raylite.router.client.sync import Database

T = TypeVar("T")


class _Process:
    """This process' membership in a system. owned: the data directory of an embedded one; joined_as: its id then;
    cluster: see `nodes.cluster_name`; local: one that runs in this very process; around: its actors, or Ray's;
    temporary: the directory that goes with it; node: how to join the Ray node that this process started.
    """

    def __init__(self) -> None:
        self.joined_as = 0
        self.cluster = ""
        self.lock = threading.RLock()
        self.settings: Settings | None = None
        self.owned: DataDirectory | None = None
        self.node: system.ClusterFile | None = None
        self.started_ray = False
        self.local: LocalSystem | None = None
        self.around: RaySurroundings = RaySurroundings()
        self.temporary: Path | None = None
        self.runtimes: WeakKeyDictionary[asyncio.AbstractEventLoop, Runtime] = WeakKeyDictionary()

    @property
    def is_forked(self) -> bool:
        """Whether all this is its parent's: neither Ray's threads nor ours came along."""
        return self.joined_as not in (0, os.getpid())


_process = _Process()


def init(
    address: str | None = None,
    *,
    data_dir: str | os.PathLike[str] | None = None,
    regions: Given | None = None,
    wan: bool = False,
    cold: str = "",
    hibernate: float = limits.HIBERNATE_SECONDS,
    retention: float = 0,
    settings: Mapping[str, float | str] | Config | None = None,
    placement: str | None = None,
) -> None:
    """Connect this process to raylite, and start raylite if it is not running. Do nothing if already connected.

    `connect` calls `init` when necessary, so call `init` yourself only to pass options. The options `regions`, `wan`,
    `cold`, `hibernate` and `retention` apply only when this call starts raylite.

    Args:
        address: The address of a Ray cluster. It is ignored if this process has already called `ray.init`. By default,
            raylite uses `RAY_ADDRESS` if that variable is set, and otherwise the running cluster that is recorded in
            the data directory. Without either, raylite starts an embedded Ray node, which stops when this process
            exits.
        data_dir: The data directory. The default is `RAYLITE_DATA`, or `~/.raylite` if that variable is not set.
        regions: The regions to simulate, as names or as a mapping from name to `(latitude, longitude)`. The default
            for an embedded node is `enam`, `weur` and `apac`.
        wan: Whether to delay messages between the simulated regions by realistic round-trip times.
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
            `"shared"` in hosts, or `"auto"` in either. This is the setting `placement`, and it takes precedence over
            the value in `settings`. The default is the previous setting, or `"auto"` on the first start.

    Raises:
        Unreachable: The Ray cluster or raylite did not respond.
        Unauthorized: This process does not have the secret token that the cluster uses for authentication.
        InvalidName: A region's name or coordinates are invalid.
        ParameterError: `cold`, `hibernate`, `retention`, `settings` or `placement` is invalid.
        NotAllowed: This process was forked from a process that was already connected to raylite, or `settings` or
            `placement` differs from the settings of the running system.
        UnsupportedVersion: This release does not support the version of the cluster, a node or the stored data.

    Example:
        ```python
        raylite.init(data_dir="./data", regions=["weur", "apac"], retention=7)
        db = raylite.connect("shop", create=True)
        ```
    """
    if _process.is_forked:
        raise NotAllowed(*FORKED)
    overrides = _overrides(settings, placement)
    with _process.lock, ExitStack() as undo:
        if _process.settings is not None:
            if _is_same_cluster():
                check_running_config(overrides, _process.settings.config)
                return
            _process.started_ray = False  # that Ray has ended, and this one is the caller's
            shutdown()
        path, seconds = system.data_directory(data_dir), checked_hibernation(hibernate)
        kept = checked_retention(retention)
        names, places = parse(regions if regions is not None else DEFAULT)
        undo.callback(shutdown)
        embedded = _enter_ray(address, path, cold)
        _process.joined_as, _process.cluster = os.getpid(), nodes.cluster_name()
        virtual = names if embedded or regions is not None else ()
        start = partial(
            system.start_system,
            virtual=virtual,
            regions=places,
            wan=wan,
            cold=cold,
            hibernate_seconds=seconds,
            retention_seconds=kept,
            overrides=overrides,
        )
        joined = system.running_settings() or _start(path, cold, start)
        check_running_config(overrides, joined.config)
        _process.settings = joined
        if _process.node is not None:
            _shut_down_at_exit()
        undo.pop_all()


def _overrides(settings: Mapping[str, Any] | Config | None, placement: str | None) -> dict[str, Any]:
    """Return the settings that the caller of `init` or `local` has set."""
    overrides: dict[str, Any] = checked_overrides(settings)
    if placement is not None:
        overrides["placement"] = PlacementMode.parse(placement).value
    return overrides


def join_running(data_dir: str | os.PathLike[str] | None = None) -> None:
    """Joins the system that runs for this data directory, or in `RAY_ADDRESS`; raises `Unreachable` if none does."""
    path = system.data_directory(data_dir)
    recorded = system.read_cluster_file(path)
    lives = recorded is not None and recorded.lives
    with _process.lock, ExitStack() as undo:
        if _process.settings is None:
            undo.callback(shutdown)
            if lives or "RAY_ADDRESS" in os.environ:
                _enter_ray(None, path)
                _process.joined_as, _process.cluster = os.getpid(), nodes.cluster_name()
                _process.settings = system.running_settings()
            elif recorded is not None:
                recorded.check_stopped(path)
            if _process.settings is None:
                raise Unreachable(
                    f"data directory {path}", "raylite is not running", "Start it with `raylite up`."
                )
            undo.pop_all()


class Running:
    """A system that `raylite.local` started in this process. As a context manager, it stops the system on exit."""

    def __init__(self, system: LocalSystem) -> None:
        self._system = system

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.end()

    @property
    def lives(self) -> bool:
        """Whether the system is still running."""
        return _process.local is self._system

    def end(self) -> None:
        """Stop the system, as `raylite.shutdown` does. Do nothing if the system has already stopped."""
        if self.lives:
            shutdown()


def local(
    data_dir: str | os.PathLike[str] | None = None,
    *,
    settings: Mapping[str, float | str] | Config | None = None,
    placement: str | None = None,
) -> Running:
    """Start a complete raylite system inside this process, without Ray, for tests, notebooks and scripts.

    Later calls to `connect` use this system. All followers share one disk, so the data does not survive the loss of
    that disk.

    Args:
        data_dir: The directory in which to store the data permanently. `raylite up --data` can open this directory
            later. The default is a temporary directory that is deleted when the system stops.
        settings: Timeouts and limits. See `init`.
        placement: Where databases run. See `init`.

    Returns:
        A context manager that stops the system on exit. `shutdown` also stops the system, and so does the exit
        of the process, after all non-daemon threads have ended.

    Raises:
        NotAllowed: This process is already connected to raylite, or was forked from a connected process.
        ParameterError: `settings` or `placement` is invalid.

    Example:
        ```python
        with raylite.local():
            db = raylite.connect("notes", create=True)
            assert db.prepare("SELECT 1 + 1 AS n").first("n") == 2
        ```
    """
    if _process.is_forked:
        raise NotAllowed(*FORKED)
    overrides = _overrides(settings, placement)
    with _process.lock, ExitStack() as undo:
        if _process.settings is not None:
            raise NotAllowed(
                "calling `raylite.local()` in a process that is already connected to raylite",
                "Call `raylite.shutdown()` first.",
            )
        undo.callback(shutdown)
        if data_dir is None:
            _process.temporary = Path(mkdtemp(prefix="raylite-"))  # a fork that ends leaves it alone
        path = _process.temporary or system.data_directory(data_dir)
        _process.joined_as, _process.local = os.getpid(), LocalSystem(path)
        _process.around = surroundings(_process.local)
        found = background.run(_process.local.start(overrides), limits.START_SECONDS)
        _process.settings = msgspec.structs.replace(
            found, data_dir=str(path / "elsewhere")
        )  # asked, not read
        undo.pop_all()
    _shut_down_at_exit()
    return Running(_process.local)


def _shut_down_at_exit() -> None:
    """Call `shutdown` once all non-daemon threads have ended.

    `atexit` runs the newest handler first. Registering again puts this one before those that stop a new Ray node.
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
    if _process.is_forked:
        return
    with _process.lock:
        try:
            report = _upload_embedded()
        finally:
            _leave()
    if report is not None and report.reason:
        warnings.warn(f"raylite was stopped. {report}", RuntimeWarning, stacklevel=2)


def _upload_embedded() -> final_upload.Report | None:
    if _process.node is None or _process.settings is None or not _process.settings.cold:
        return None
    if nodes.cluster_name() != _process.cluster:  # the program has shut Ray down itself
        return None
    return final_upload.run(_process.node, closing=True)


def _leave() -> None:
    with _process.lock:
        for loop, runtime in list(_process.runtimes.items()):
            if loop is background.running:
                background.run(runtime.close())
            elif loop.is_running():  # the caller's own, which this thread may be
                asyncio.run_coroutine_threadsafe(runtime.close(), loop)
        _process.runtimes.clear()
        _process.settings = None
        if _process.local is not None:
            background.run(_process.local.stop(), limits.START_SECONDS)
            _process.local, _process.around = None, RaySurroundings()
        if _process.temporary is not None:
            _remove(_process.temporary)
            _process.temporary = None
        if _process.started_ray:
            system.leave()
            _process.started_ray = False
        node, _process.node = _process.node, None
        if _process.owned is not None:
            if node is not None:
                system.forget_cluster_file(_process.owned.path, node)
            _process.owned.disown()
            _process.owned = None


def _remove(folder: Path) -> None:
    """Nobody waits for uploads that are under way: they may still write there."""
    until = time.monotonic() + limits.CLOSE_SECONDS
    while folder.exists():
        try:
            shutil.rmtree(folder)
        except OSError:
            if time.monotonic() > until:
                raise
            time.sleep(0.01)  # an upload that ends tells nobody here


def connect(
    name: str,
    *,
    create: bool = False,
    region: str | None = None,
    location_hint: str | None = None,
    placement: str = "auto",
) -> Database:
    """Connect to a database by name.

    If this process is not yet connected to raylite, `connect` calls `init` automatically.

    Args:
        name: The database's name: 1 to 64 ASCII letters, digits, `-` and `_`, starting with a letter or digit.
        create: Whether to create the database if it does not exist.
        region: The client's region, which determines the nearest replica. The default is the region of this node.
        location_hint: The preferred region for the primary of a new database. The default is the client's region.
        placement: Where a new database runs: `"dedicated"` in its own Ray actors, or `"shared"` in a host together with
            other databases. `"auto"` follows the system's `placement` setting. An existing database is not changed.

    Returns:
        A handle for the database.

    Raises:
        DatabaseNotFound: The database does not exist, and `create` is false.
        InvalidName: The name, region or location hint is invalid.
        ParameterError: `placement` is invalid.
        Unavailable: raylite's registry of databases did not respond, or too few followers are available to create the
            database.

    Example:
        ```python
        db = raylite.connect("notes", create=True)
        db.exec("CREATE TABLE IF NOT EXISTS notes (id INTEGER PRIMARY KEY, body TEXT)")
        db.prepare("INSERT INTO notes (body) VALUES (?)").bind("hello").run()
        ```
    """
    init()
    work = connect_async(name, create=create, region=region, location_hint=location_hint, placement=placement)
    return Database(background.run(work))


async def connect_async(
    name: str,
    *,
    create: bool = False,
    region: str | None = None,
    location_hint: str | None = None,
    placement: str = "auto",
) -> AsyncDatabase:
    """Connect to a database from asyncio code. Use the returned handle only on the event loop that awaited this call.

    See `connect` for the arguments and errors.

    Example:
        ```python
        import asyncio


        async def count_orders():
            db = await raylite.connect_async("shop")
            return await db.prepare("SELECT count(*) AS n FROM orders").first("n")


        assert asyncio.run(count_orders()) == 2
        ```
    """
    mode = PlacementMode.parse(placement)
    joined = await _joined()
    here = region or own_region(joined)
    if region:
        await check_region(joined, region)
    runtime = await _runtime(joined)
    entry = await _find(name, create=create, hint=location_hint or "", near=here, placement=mode)
    return await runtime.open(entry, here)


async def open_entry(entry: DatabaseEntry) -> AsyncDatabase:
    """Return a handle for a catalogue entry, without a call to the registry."""
    joined = await _joined()
    return await (await _runtime(joined)).open(entry, own_region(joined))


async def database_page(pattern: str, after: str, limit: int, offset: int = 0) -> DatabasePage:
    """Return a page of the databases that match a GLOB pattern. See `Registry.page`."""
    await _joined()
    return await _ask_registry(lambda registry: registry.page(pattern, after, limit, offset))


async def create_database(
    name: str, *, location_hint: str = "", replication: str = "auto", placement: str = "auto"
) -> DatabaseEntry:
    """Makes a database; raises `DatabaseExists`, `InvalidName` or `OutcomeUnknown`."""
    mode = PlacementMode.parse(placement)
    near = own_region(await _joined())
    with handles.changing(name):
        return await _registry().create(name, location_hint, near, replication, "", None, "", mode.value)


def delete_database(name: str) -> None:
    """Deletes it, with all that it has; raises `DatabaseNotFound`, `OutcomeUnknown`."""
    init()
    with handles.changing(name):
        background.run(_registry().delete(name))


def undelete_database(name: str, new_name: str = "") -> DatabaseEntry:
    """Brings a deleted database back, by its name or id, with all that it had, while cold storage keeps it.

    new_name: needed if another one has its name by now. Raises `DatabaseNotFound`, `DatabaseExists`, `NotAllowed`
    without cold storage, and `OutcomeUnknown`.
    """
    init()
    with handles.changing(new_name or name):
        seconds = limits.COLD_FLUSH_SECONDS + 2 * limits.START_SECONDS
        return background.run(_registry(seconds).undelete(name, new_name))


def set_routing_policy(policy: RoutingPolicy | None) -> None:
    """Set the routing policy, which chooses the replica or primary that serves a session's queries, for all clients.

    raylite sends the policy to the clients with cloudpickle. A client that cannot unpickle the policy issues a
    `RuntimeWarning` and uses the default policy.

    Args:
        policy: An object whose method `rank(caller_region, candidates)` returns some or all of the candidates, best
            first. Each candidate has the attributes `actor`, `region`, `round_trip_ms`, `lag_ms`, `alive` and
            `primary`. None restores the default policy, which prefers the nearest candidate.

    Raises:
        Unreachable: The routing actor, which distributes the policy to the clients, did not respond.

    Example:
        ```python
        class LeastLag:
            def rank(self, caller_region, candidates):
                return sorted(candidates, key=lambda one: (not one.alive, one.lag_ms or 0))


        raylite.set_routing_policy(LeastLag())
        ```
    """
    init()
    pickled = b"" if policy is None else cloudpickle.dumps(policy)
    background.run(rpc.remote(Routing, _process.around.call, ROUTING).set_policy(pickled))


async def _find(name: str, *, create: bool, hint: str, near: str, placement: PlacementMode) -> DatabaseEntry:
    if create:
        return await _ask_registry(lambda registry: registry.ensure(name, hint, near, placement.value))
    return await _ask_registry(lambda registry: registry.lookup(name))


def _registry(seconds: float = limits.START_SECONDS) -> Registry:
    return rpc.remote(Registry, _process.around.call, REGISTRY, seconds)


async def _ask_registry(ask: Callable[[Registry], Awaitable[T]]) -> T:
    """What the registry answers; while it, or a follower that it needs, is starting again it is asked again."""
    config = _process.settings.config if _process.settings else DEFAULT_CONFIG
    quorum_seconds = min(config.query_seconds, limits.START_SECONDS)
    began = time.monotonic()
    deadline = began + limits.START_SECONDS
    while True:
        left = deadline - time.monotonic()
        try:
            return await ask(_registry(max(0.1, left)))
        except (Unreachable, NoQuorum) as error:
            patience = quorum_seconds if isinstance(error, NoQuorum) else limits.START_SECONDS
            if time.monotonic() >= began + patience:
                raise
            await asyncio.sleep(limits.RETRY_SECONDS)


async def _joined() -> Settings:
    """Return the system's settings. Only a process that has yet to connect needs a thread for that."""
    joined = _process.settings
    if joined is None or _process.is_forked or not _is_same_cluster():
        return await to_daemon_thread(settings)
    return joined


def _is_same_cluster() -> bool:
    """Return False if the program has connected to another Ray cluster since this process joined raylite."""
    return _process.local is not None or nodes.cluster_name() in ("", _process.cluster)


async def _runtime(joined: Settings) -> Runtime:
    loop = asyncio.get_running_loop()
    if loop not in _process.runtimes:
        for known in _process.runtimes.keyrefs():
            if (ended := known()) is not None and ended.is_closed():
                _process.runtimes.pop(ended, None)  # and with it what connections its program did not close
        streams = os.environ.get("RAYLITE_CALLS", "stream") != "ray"
        _process.runtimes[loop] = Runtime(joined, streams=streams, around=_process.around)
    return _process.runtimes[loop]


def settings() -> Settings:
    """The settings of the system that this process is in; joins or starts one first if need be."""
    init()
    assert _process.settings is not None, "init raises or sets it"
    return _process.settings


def is_local() -> bool:
    """Return whether this process uses a system that `local` started."""
    return _process.local is not None


def _enter_ray(address: str | None, path: Path, cold: str = "") -> bool:
    """Connects this process to Ray; whether that meant to start an embedded node."""
    if nodes.is_connected():
        return False
    _process.started_ray = True
    address = address or os.environ.get("RAY_ADDRESS")
    recorded = system.read_cluster_file(path)
    if address == "local":
        data_format.check(path, system.absolute(cold))
        _start_node()
        return False
    if address is not None:
        system.start_ray(address)
        return False
    if recorded is not None and recorded.lives:
        system.join(recorded)
        return False
    data_format.check(path, system.absolute(cold))
    directory = DataDirectory(path)
    directory.own()
    _process.owned = directory
    if (recorded := system.read_cluster_file(path)) is not None:  # read again, now under the lock
        recorded.check_stopped(path)
    _start_node()
    return True


def _start_node() -> None:
    system.start_ray("local")
    _process.node = system.ClusterFile(nodes.address(), nodes.cluster_token(), ())


def _start(path: Path, cold: str, start: Callable[[DataDirectory], Settings]) -> Settings:
    """Starts a system; of several processes of one Ray cluster the first does, and the others join what it started."""
    if _process.node is None:  # otherwise it was checked before the node started
        data_format.check(path, system.absolute(cold))
    path.mkdir(mode=0o700, parents=True, exist_ok=True)
    if _process.owned is None:
        with nodes.only_one("the start of the system", limits.FOUNDING_SECONDS):
            return system.running_settings() or start(DataDirectory(path))
    settings = start(_process.owned)
    assert _process.node is not None, "the owner of a directory has started a node"
    system.write_cluster_file(path, _process.node)
    return settings
