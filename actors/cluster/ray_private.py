"""Every use of an API that Ray does not document.

Each function imports what it needs when it is called. A Ray release that moves one of these modules therefore breaks
neither `import raylite` nor `raylite.local`. `pyproject.toml` admits only the Ray versions that were tested.
"""

from __future__ import annotations

import importlib
import json
import logging
import re
import secrets
import socket
import sys
from collections.abc import Callable, Generator
from contextlib import contextmanager, suppress
from functools import cache
from pathlib import Path
from typing import Any, Final, Literal, NamedTuple
from uuid import UUID

from raylite.protocol import limits
from raylite.protocol.errors import Unreachable, UnsupportedVersion
from raylite.protocol.system import RAY_NAMESPACE

_GCS_KV_NAMESPACE: Final = RAY_NAMESPACE.encode()
_FIXED_REMOTE_FUNCTION_UUID: Final = UUID(int=0)
_HEALTH_STATUS_SERVING: Final = 1
_LAZY_WORKER_IMPORTS: Final = (
    "ray._common.usage.usage_lib",
    "ray._common.pydantic_compat",
    "pydantic.v1.fields",
    "starlette.datastructures",
)
"""What every worker imports before its first task, except for pyarrow, which starts threads."""


@cache
def _import_private_ray_module(name: str) -> Any:
    try:
        return importlib.import_module(name)
    except ImportError as error:
        raise UnsupportedVersion(
            "the installed Ray",
            f"Ray {importlib.import_module('ray').__version__}",
            f"raylite needs Ray's module {name}",
            "Install a version of Ray that raylite's package metadata admits; `pip check` shows a conflict.",
        ) from error


# The GCS's key-value store. Any process that can start an actor can read it.


def kv_get(key: bytes) -> bytes | None:
    """Return the value of a key in raylite's namespace of the GCS key-value store, or None."""
    value: bytes | None = _import_private_ray_module("ray.experimental.internal_kv")._internal_kv_get(
        key, namespace=_GCS_KV_NAMESPACE
    )
    return value


def kv_put(key: bytes, value: bytes) -> None:
    """Set the value of a key in raylite's namespace of the GCS key-value store."""
    _import_private_ray_module("ray.experimental.internal_kv")._internal_kv_put(
        key, value, overwrite=True, namespace=_GCS_KV_NAMESPACE
    )


def kv_delete(key: bytes) -> bool:
    """Delete a key in raylite's namespace, and return whether the key existed."""
    return bool(
        _import_private_ray_module("ray.experimental.internal_kv")._internal_kv_del(
            key, namespace=_GCS_KV_NAMESPACE
        )
    )


def kv_keys(prefix: bytes) -> list[bytes]:
    """Return the keys in raylite's namespace that start with `prefix`."""
    return list(
        _import_private_ray_module("ray.experimental.internal_kv")._internal_kv_list(
            prefix, namespace=_GCS_KV_NAMESPACE
        )
    )


def put_runtime_env_package(uri: str, archive: bytes) -> None:
    """Store a ZIP file under a `gcs://` URI that a `runtime_env` can name."""
    _import_private_ray_module("ray.experimental.internal_kv")._internal_kv_put(uri, archive)


# The cluster's state. Ray's public API for it needs the dashboard.


def actor_record(handle: Any) -> dict[str, Any]:
    """Return Ray's record of an actor, which is empty if Ray has forgotten the actor."""
    return dict(_import_private_ray_module("ray._private.state").actors(handle._actor_id.hex()))


def actor_records(**filters: str) -> list[dict[str, Any]]:
    """Return Ray's records of all actors."""
    return list(_import_private_ray_module("ray._private.state").actors(**filters).values())


def is_known_alive(handle: Any) -> bool:
    """Return whether Ray last told this process that the actor is alive. Never blocks."""
    return bool(
        handle._get_local_state()
        == _import_private_ray_module("ray.core.generated.gcs_pb2").ActorTableData.ALIVE
    )


def is_known_dead(handle: Any) -> bool:
    """Return whether Ray has told this process that the actor is dead.

    Ray reports an actor's death only to a process that has called the actor.
    """
    return bool(
        handle._get_local_state()
        == _import_private_ray_module("ray.core.generated.gcs_pb2").ActorTableData.DEAD
    )


def actor_id(handle: Any) -> str:
    """Return the hexadecimal id of a handle's actor."""
    return str(handle._actor_id.hex())


def actor_death_reason(hex_id: str) -> tuple[str, str] | None:
    """Return why an actor died, as Ray's name for the reason and Ray's message, or None if it is not dead.

    If the actor's process exited, the reason is a `WorkerExitType`, such as `SYSTEM_ERROR`.
    """
    record = _import_private_ray_module("ray._private.state").actors(hex_id)
    if not record:
        return "FORGOTTEN", ""
    if record["State"] != "DEAD":
        return None
    kind = record["DeathCause"].WhichOneof("context")
    if kind == "oom_context":
        return "NODE_OUT_OF_MEMORY", record["DeathCause"].oom_context.error_message
    if kind != "actor_died_error_context":
        return str(kind), ""
    context = record["DeathCause"].actor_died_error_context
    exited = re.search(r"Worker exit type: (\w+)", context.error_message)
    return exited[1] if exited else context.Reason.Name(context.reason), context.error_message


def previous_actor_death_reason(hex_id: str) -> tuple[str, str] | None:
    """Return Ray's reason and message for the death of a restarted actor's previous process, or None.

    Before 2.60, Ray keeps no record of that process.
    """
    accessor = _global_state_accessor()
    messages = _import_private_ray_module("ray.core.generated.gcs_pb2")
    raylet = _import_private_ray_module("ray._raylet")
    record = messages.ActorTableData.FromString(accessor.get_actor_info(raylet.ActorID.from_hex(hex_id)))
    if not getattr(record, "previous_incarnations", None):
        return None
    last = record.previous_incarnations[-1]
    if not any(
        one["Alive"] and one["NodeID"] == last.node_id.hex()
        for one in _import_private_ray_module("ray").nodes()
    ):
        return "NODE_DIED", ""
    worker = messages.WorkerTableData.FromString(
        accessor.get_worker_info(raylet.WorkerID(last.worker_id)) or b""
    )
    return _import_private_ray_module("ray.core.generated.common_pb2").WorkerExitType.Name(
        worker.exit_type
    ), worker.exit_detail


def system_config() -> dict[str, Any]:
    """Return the settings that the head node was given with `--system-config`."""
    return dict(json.loads(_global_state_accessor().get_system_config()))


def gcs_storage_type() -> str:
    """Return where the GCS keeps its state: `memory`, `redis` or `rocksdb`. Return "" if Ray does not say."""
    kv = _import_private_ray_module("ray.experimental.internal_kv")
    return bytes(
        kv._internal_kv_get(b"extra_usage_tag_gcs_storage", namespace=b"usage_stats") or b""
    ).decode()


def _global_state_accessor() -> Any:
    return _import_private_ray_module("ray._private.state").state._connect_and_get_accessor()


def autoscaler_node_types() -> dict[str, str]:
    """Return the autoscaler's node type of each node, which is "" for a node that the autoscaler did not start."""
    client = _import_private_ray_module("ray._private.worker").global_worker.gcs_client
    found = client.get_all_node_info(timeout=limits.ACTOR_CALL_TIMEOUT_SECONDS)
    return {one.node_id.hex(): one.node_type_name for one in found.values()}


class Raylet(NamedTuple):
    """Where a node's raylet listens, and its start in milliseconds since 1970."""

    host: str
    port: int
    started_ms: int
    is_head: bool = False


def live_raylets() -> dict[str, Raylet]:
    """Return the raylets of the nodes that Ray lists as alive, by node id."""
    client = _import_private_ray_module("ray._private.worker").global_worker.gcs_client
    return {
        one.node_id.hex(): Raylet(
            one.node_manager_address, one.node_manager_port, one.start_time_ms, one.is_head_node
        )
        for one in client.get_all_node_info(timeout=limits.ACTOR_CALL_TIMEOUT_SECONDS).values()
        if one.state == one.ALIVE
    }


RayletMiss = Literal["refuses", "silent"]
"""How a raylet fails a health check. It "refuses" if its port is closed, or belongs to another raylet by now."""


def make_raylet_health_check(seconds: float) -> Callable[[str, str, int], RayletMiss | None]:
    """Return a blocking function that checks a raylet as Ray's head does, given the node's id, host and port.

    A raylet reports to gRPC's health service under its node's id. A proxy in front of a dead raylet therefore fails the
    check, and so does a later raylet on the same port. The function is pickled by value, and needs no raylite.
    """

    def check(node: str, host: str, port: int) -> RayletMiss | None:
        grpc, wrappers = map(importlib.import_module, ("grpc", "google.protobuf.wrappers_pb2"))
        options = [
            *importlib.import_module("ray._private.ray_constants").GLOBAL_GRPC_OPTIONS,
            ("grpc.use_local_subchannel_pool", 1),  # a shared connection would still back off after a failure
        ]
        address = f"{f'[{host}]' if ':' in host else host}:{port}"
        with importlib.import_module("ray._private.grpc_utils").init_grpc_channel(
            address, options
        ) as channel:
            # The wrappers are encoded like the service's messages, whose package the head may lack.
            call = channel.unary_unary(
                "/grpc.health.v1.Health/Check",
                request_serializer=wrappers.StringValue.SerializeToString,
                response_deserializer=wrappers.Int32Value.FromString,
            )
            try:
                status = call(wrappers.StringValue(value=node), timeout=seconds).value
            except grpc.RpcError as error:
                code = error.code()
            else:
                return None if status == _HEALTH_STATUS_SERVING else "silent"
        if code is grpc.StatusCode.UNAVAILABLE:  # gRPC has one code for all failures to connect
            try:
                socket.create_connection((host, port), seconds).close()
            except OSError as error:
                return "refuses" if isinstance(error, ConnectionRefusedError) else "silent"
        return "refuses" if code is grpc.StatusCode.NOT_FOUND else "silent"

    return check


def _open_grpc_channel(address: str) -> Any:
    """Open a channel with Ray's token and TLS settings. Like Ray's own, it ignores `http_proxy` by default."""
    options = _import_private_ray_module("ray._private.ray_constants").GLOBAL_GRPC_OPTIONS
    return _import_private_ray_module("ray._private.grpc_utils").init_grpc_channel(address, options)


def unregister_node(node: str, reason: str) -> None:
    """Have Ray declare a node dead, with the request that a raylet sends as it exits."""
    client = _import_private_ray_module("ray._private.worker").global_worker.gcs_client
    request = _import_private_ray_module("ray.core.generated.gcs_service_pb2").UnregisterNodeRequest(
        node_id=bytes.fromhex(node),
        node_death_info={"reason": "UNEXPECTED_TERMINATION", "reason_message": reason},
    )
    with _open_grpc_channel(client.address) as channel:
        head = _import_private_ray_module("ray.core.generated.gcs_service_pb2_grpc").NodeInfoGcsServiceStub(
            channel
        )
        try:
            head.UnregisterNode(
                request,
                timeout=limits.ACTOR_CALL_TIMEOUT_SECONDS,
                metadata=[("ray_cluster_id", client.cluster_id.hex())],
            )
        except importlib.import_module("grpc").RpcError as error:
            raise Unreachable(f"node {node[:8]}", f"Ray did not remove it ({error.details()})") from error


def draining_nodes() -> dict[str, int]:
    """Return the deadline of each node that Ray drains, in milliseconds since 1970, or 0 if it has none."""
    return dict(_import_private_ray_module("ray._private.state").state.get_draining_nodes())


def export_remote_function_only_once(task: Any) -> None:
    """Make Ray store a remote function once. Otherwise each `ray.remote` call adds a copy to the GCS."""
    task._uuid = _FIXED_REMOTE_FUNCTION_UUID


# This process's connection


def is_ray_client() -> bool:
    """Return whether this process reaches Ray through Ray Client (`ray://`)."""
    client = sys.modules.get("ray.util.client")
    return client is not None and bool(client.ray.is_connected())


def is_driver() -> bool:
    """Return whether this process has called `ray.init`, and is no worker."""
    worker = _import_private_ray_module("ray._private.worker")
    return bool(worker.global_worker.mode == worker.SCRIPT_MODE)


def reread_ray_env_settings() -> None:
    """Make Ray read its `RAY_*` settings from the environment again. Call this only before `ray.init`."""
    _import_private_ray_module("ray._raylet").Config.initialize("")


def reread_auth_token() -> None:
    """Make Ray read its authentication mode and token from the environment again."""
    reread_ray_env_settings()
    _import_private_ray_module("ray._raylet").AuthenticationTokenLoader.instance().reset_cache()


def cluster_auth_token() -> str:
    """Return the Ray cluster's authentication token, or "" if authentication is off, even with a token file."""
    loader = _import_private_ray_module("ray._raylet").AuthenticationTokenLoader.instance()
    return str(loader.get_raw_token(ignore_auth_mode=False) or "")


def ensure_stored_token() -> str:
    """Return the token that Ray's own tools use, after creating `~/.ray/auth_token` if they have none."""
    loader = _import_private_ray_module("ray._raylet").AuthenticationTokenLoader.instance()
    if hasattr(loader, "create_token_if_missing"):  # since Ray 2.61
        loader.create_token_if_missing()
    elif not loader.has_token(ignore_auth_mode=True):
        path = Path.home() / ".ray" / "auth_token"
        path.parent.mkdir(mode=0o700, exist_ok=True)
        path.touch(mode=0o600)  # Ray 2.58 would let every user read it
        path.write_text(secrets.token_hex(32))
        loader.reset_cache()
    return str(loader.get_raw_token(ignore_auth_mode=True))


def resolve_address(address: str | None) -> str:
    """Return the "host:port" that Ray connects to when it is given `address`, or "" if it would start a node."""
    services = _import_private_ray_module("ray._private.services")
    return str(services.canonicalize_bootstrap_address(address) or "")


def default_address_file() -> Path:
    """Return the file in which `ray start` records the address that a bare `ray.init()` joins."""
    return Path(_import_private_ray_module("ray._common.utils").get_ray_address_file(None))


def service_discovery_file() -> Path:
    """Return the file in which the dashboard lists the cluster's metrics endpoints, if this node is the head."""
    folder = _import_private_ray_module("ray._private.worker").global_worker.node.get_temp_dir_path()
    return Path(
        folder, _import_private_ray_module("ray._private.ray_constants").PROMETHEUS_SERVICE_DISCOVERY_FILE
    )


def dashboard_url() -> str:
    """Return the URL of the connected cluster's dashboard, or ""."""
    node = _import_private_ray_module("ray._private.worker").global_worker.node
    return f"http://{node.webui_url}" if node and node.webui_url else ""


@contextmanager
def hide_init_messages() -> Generator[None]:
    """Keep `ray.init` inside the block from logging anything but warnings and errors."""

    def is_warning(record: logging.LogRecord) -> bool:
        return record.levelno >= logging.WARNING

    logger = logging.getLogger("ray._private.worker")
    logger.addFilter(is_warning)
    try:
        yield
    finally:
        logger.removeFilter(is_warning)


@contextmanager
def override_job_entrypoint(name: str) -> Generator[None]:
    """Have `ray.init` inside the block report `name` instead of this process's command line."""
    utilities = _import_private_ray_module("ray._private.utils")
    original, utilities.get_entrypoint_name = utilities.get_entrypoint_name, lambda: name
    try:
        yield
    finally:
        utilities.get_entrypoint_name = original


def filter_cluster_warnings(is_hidden: Callable[[str], bool]) -> None:
    """Keep this driver from printing some of the warnings that raylets send to it."""
    worker = _import_private_ray_module("ray._private.worker")
    show = worker.print_to_stdstream

    def show_unless_hidden(data: dict[str, Any], ignore_prefix: bool) -> None:
        if data.get("pid") != "raylet" or not all(map(is_hidden, data["lines"])):
            show(data, ignore_prefix)

    worker.print_to_stdstream = show_unless_hidden


def hide_warning_about_blocking_get() -> None:
    """Keep Ray from logging that `ray.get` blocks this actor's event loop. raylite calls it on other threads."""
    _import_private_ray_module("ray._private.worker").blocking_get_inside_async_warned = True


def keep_output_from_drivers() -> None:
    """Keep this worker's output in its log files. Ray forwards a file to the job that its last marker names."""
    marker = _import_private_ray_module("ray._private.ray_constants").LOG_PREFIX_JOB_ID
    for stream in sys.stdout, sys.stderr:
        with suppress(OSError):  # the disk is full
            stream.write(f"{marker}raylite\n")
            stream.flush()


@contextmanager
def override_ray_constant(name: str, value: object) -> Generator[None]:
    """Override a setting that Ray read from the environment when it was imported, inside the block."""
    constants = _import_private_ray_module("ray._private.ray_constants")
    previous = getattr(constants, name)
    setattr(constants, name, value)
    try:
        yield
    finally:
        setattr(constants, name, previous)


# Starting nodes


@contextmanager
def patch_process_commands(**adjustments: Callable[[list[str]], list[str]]) -> Generator[None]:
    """Rewrite the command lines of the processes that Ray starts inside the block.

    Each keyword is a Ray process type, such as `raylet`, and its value is the function that rewrites the command.
    """
    services = _import_private_ray_module("ray._private.services")
    start = services.start_ray_process

    def start_process(command: list[str], process_type: str, *args: object, **options: object) -> object:
        return start(adjustments.get(process_type, list)(command), process_type, *args, **options)

    services.start_ray_process = start_process
    try:
        yield
    finally:
        services.start_ray_process = start


class _DashboardSpawned(BaseException):
    """Ends Ray's `start_api_server` before it waits. That function catches every `Exception`."""


@contextmanager
def skip_dashboard_wait(default_port: Callable[[], int]) -> Generator[None]:
    """Keep a node that starts inside the block from waiting for its dashboard.

    With `include_dashboard=False`, start no dashboard process. Ray would start one for usage statistics.

    Args:
        default_port: Returns the port that the dashboard will choose, if Ray was given none.
    """
    services = _import_private_ray_module("ray._private.services")
    start_dashboard = services.start_api_server

    def start(is_included: bool | None, raises: bool, host: str, *args: object, **options: object) -> object:
        if is_included is False:
            return "", None
        address = f"{host}:{options.get('port') or default_port()}"
        spawn = services.start_ray_process

        def spawn_and_leave(*args: object, **options: object) -> None:
            raise _DashboardSpawned(spawn(*args, **options))

        services.start_ray_process = spawn_and_leave
        try:
            return start_dashboard(is_included, raises, host, *args, **options)
        except _DashboardSpawned as spawned:
            return address, spawned.args[0]
        finally:
            services.start_ray_process = spawn

    services.start_api_server = start
    try:
        yield
    finally:
        services.start_api_server = start_dashboard


def exit_with_parent() -> None:
    """Have Linux kill this process when its parent exits. Children do not inherit this."""
    _import_private_ray_module("ray._private.utils").set_kill_on_parent_death_linux()


def preload_lazy_imports() -> None:
    """Import what a worker would import before its first task."""
    for name in _LAZY_WORKER_IMPORTS:
        with suppress(ImportError):
            importlib.import_module(name)


def has_worker_entry_point() -> bool:
    """Return whether `load_worker_entry_point` works. Before Ray 2.61, a worker's start is a script."""
    return hasattr(
        _import_private_ray_module("ray._private.workers.default_worker"), "initialize_default_worker"
    )


def load_worker_entry_point() -> Callable[[], Callable[[], None]]:
    """Return a function that registers this process as the Ray worker of `sys.argv`, and returns its main loop."""
    initialize = _import_private_ray_module("ray._private.workers.default_worker").initialize_default_worker
    preload_lazy_imports()

    def register() -> Callable[[], None]:
        reread_auth_token()  # and the job's id, which the raylet passes in the environment
        main_loop: Callable[[], None] = initialize()[1].main_loop
        return main_loop

    return register


def has_node_started(temp_dir: str) -> bool:
    """Return whether `ray start` has brought up the whole node that has this temporary directory."""
    return Path(temp_dir, "ray_current_cluster").exists()


def run_ray_cli() -> None:
    """Run the `ray` command in this process."""
    _import_private_ray_module("ray.scripts.scripts").main()


def hide_errors_of_unknown_actor_classes() -> None:
    """Keep Ray from printing a traceback when this process looks up an actor of another release."""
    logging.getLogger("ray._private.function_manager").disabled = True


def setup_hook_variables(function_name: str) -> dict[str, str]:
    """Return the variables that make a new worker call a function. Ray documents such a hook only for whole jobs."""
    return {
        _import_private_ray_module(
            "ray._private.ray_constants"
        ).WORKER_PROCESS_SETUP_HOOK_ENV_VAR: function_name
    }


def prestart_worker(node: dict[str, Any], job_id: str, serialized_runtime_env: str, seconds: int) -> None:
    """Ask the raylet of an item of `ray.nodes()` for a worker that may stay idle for `seconds`. Blocks.

    A task cannot provide one, because Ray gives no actor a worker that has run a task.
    """
    request = _import_private_ray_module("ray.core.generated.node_manager_pb2").PrestartWorkersRequest(
        job_id=bytes.fromhex(job_id),
        runtime_env_info={"serialized_runtime_env": serialized_runtime_env},
        keep_alive_duration_secs=seconds,
        num_workers=1,
    )
    host = node["NodeManagerAddress"]
    address = f"{f'[{host}]' if ':' in host else host}:{node['NodeManagerPort']}"
    with _open_grpc_channel(address) as channel:
        raylet = _import_private_ray_module(
            "ray.core.generated.node_manager_pb2_grpc"
        ).NodeManagerServiceStub(channel)
        try:
            raylet.PrestartWorkers(request, timeout=limits.ACTOR_CALL_TIMEOUT_SECONDS)
        except importlib.import_module("grpc").RpcError as error:
            raise Unreachable(
                f"node {node['NodeID'][:8]}", f"Ray started no worker ({error.details()})"
            ) from error
