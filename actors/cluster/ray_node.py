"""Configures the Ray nodes that raylite starts: loopback addresses, no usage statistics, and a fast start."""

from __future__ import annotations

import ipaddress
import os
import re
import socket
import subprocess
import sys
from collections.abc import Generator
from contextlib import AbstractContextManager, contextmanager
from pathlib import Path

from raylite.actors.cluster import ray_private
from raylite.protocol.errors import ParameterError
from raylite.runtime.platform import machine

LOOPBACK_IP = "127.0.0.1"
NODE_IP_ENV_VAR = "RAYLITE_NODE_IP"
_MULTI_NODE_ENV_VAR = "RAY_ENABLE_WINDOWS_OR_OSX_CLUSTER"  # despite its name, Ray reads it on Linux too
_ZERO_PADDED_LOOPBACK_IP = "127.0.0.01"
_DEFAULT_DASHBOARD_PORTS = range(8265, 8316)
RAY_COMMAND = (sys.executable, "-c", f"from {__name__} import main; main()")
"""The command line that runs Ray's CLI with raylite's changes to the dashboard's and the raylet's commands."""


def node_ip() -> str:
    """Return the address that a new node listens on: `RAYLITE_NODE_IP`, by default loopback.

    Raises:
        ParameterError: The variable does not hold an IPv4 address of this machine.
    """
    given = os.environ.get(NODE_IP_ENV_VAR) or LOOPBACK_IP
    if not _is_own_address(given):
        raise ParameterError(
            f"{NODE_IP_ENV_VAR}={given} is not an IPv4 address of this machine",
            "Set the variable to the address at which other machines reach this machine, "
            "or unset it to listen on loopback.",
        )
    return given


def _is_own_address(text: str) -> bool:
    try:
        address = ipaddress.IPv4Address(text)
        with socket.socket() as probe:
            probe.bind((text, 0))
    except (ValueError, OSError):
        return False
    return not (address.is_unspecified or address.is_multicast)


def is_port_free(host: str, port: int) -> bool:
    """Return whether a server could listen on this port, on both `host` and loopback."""
    try:
        for address in {host, LOOPBACK_IP}:
            socket.create_server((address, port)).close()
    except OSError:
        return False
    return True


def env_vars_for_node_ip(ip: str) -> dict[str, str]:
    """Return the environment variables that make a Ray node listen on `ip`.

    Without them, Ray replaces a loopback address with the machine's external address.
    """
    return {_MULTI_NODE_ENV_VAR: "0" if ip == LOOPBACK_IP else "1"}


@contextmanager
def make_ray_accept_node_ip(ip: str) -> Generator[None]:
    """Inside the `with` block, set Ray's single-node mode if `ip` is loopback, and otherwise multi-node mode.

    In multi-node mode, Ray would replace a loopback address with the machine's external address. The
    setting is undone afterwards, because the process may join a multi-node cluster later.
    """
    variable = os.environ.get(_MULTI_NODE_ENV_VAR)
    os.environ.update(env_vars_for_node_ip(ip))
    try:
        with ray_private.override_ray_constant("ENABLE_RAY_CLUSTER", ip != LOOPBACK_IP):
            yield
    finally:
        if variable is None:
            del os.environ[_MULTI_NODE_ENV_VAR]
        else:
            os.environ[_MULTI_NODE_ENV_VAR] = variable


def zero_pad_loopback_ip(address: str) -> str:
    """Spell a loopback "host:port" so that any Ray driver can join it. Return other addresses unchanged.

    Ray replaces exactly "127.0.0.1" and "localhost" with the machine's outward address, where a loopback
    node does not listen. It leaves "127.0.0.01" alone, which is the same address and needs no DNS query.
    """
    host, _, port = address.rpartition(":")
    return f"{_ZERO_PADDED_LOOPBACK_IP}:{port}" if host in (LOOPBACK_IP, "localhost") else address


def is_zero_padded_loopback(address: str) -> bool:
    """Return whether an address has the loopback spelling "127.0.0.01", which `zero_pad_loopback_ip` produces."""
    return address.rpartition(":")[0] == _ZERO_PADDED_LOOPBACK_IP


def is_same_address(first: str, second: str) -> bool:
    """Return whether two addresses name the same head, in any spelling of this machine."""
    plain = (one.replace(f"{_ZERO_PADDED_LOOPBACK_IP}:", f"{LOOPBACK_IP}:") for one in (first, second))
    return first == second or len({ray_private.resolve_address(one) for one in plain}) == 1


def uses_tls() -> bool:
    """Return whether Ray encrypts its connections."""
    return os.environ.get("RAY_USE_TLS", "0").lower() in ("1", "true")


def _command_without_usage_stats(command: list[str]) -> list[str]:
    """Return the command of Ray's dashboard, changed so that `ray_dashboard.py` disables usage statistics.

    Ray starts the dashboard process even with `include_dashboard=False`.
    """
    script = next(index for index, part in enumerate(command) if part.endswith("dashboard.py"))
    launcher = str(Path(__file__).with_name("ray_dashboard.py"))
    # -P keeps the launcher's folder off sys.path, where its modules could shadow others.
    return [command[0], "-P", *command[1:script], launcher, *command[script:]]


def _zero_pad_loopback_in_gcs_address(command: list[str]) -> list[str]:
    """Return the raylet's command line with 127.0.0.1 in `--gcs-address` spelled as 127.0.0.01.

    `ray.init("auto")` reads the head's address from that command line, and would replace the usual spelling
    with the machine's external address. With TLS, the command is unchanged.
    """
    if uses_tls():
        return command  # certificates name the usual spelling
    usual, alias = (f"--gcs-address={host}:" for host in (LOOPBACK_IP, _ZERO_PADDED_LOOPBACK_IP))
    return [part.replace(usual, alias) for part in command]


def _add_dashboard_agent_port_flag(command: list[str]) -> list[str]:
    """Tell the raylet the HTTP port of its dashboard agent, if the agent's other ports are fixed too.

    The raylet exits if it has not learned a port from the agent within 15 s, which a busy machine can exceed.
    `ray start` passes every fixed port to the raylet but this one.
    """
    port = re.search(r" --listen-port=([1-9]\d*)", " ".join(command))
    if port is None or "--metrics-agent-port=0" in command:
        return command
    return [*command, f"--dashboard_agent_listen_port={port[1]}"]


def patch_ray_process_commands() -> AbstractContextManager[None]:
    """Return a context manager that rewrites the command lines of Ray processes that are started inside it.

    The dashboard's usage statistics are disabled. The raylet gets its dashboard agent's port, and a
    spelling of a loopback GCS address that drivers can join.
    """
    return ray_private.patch_process_commands(
        dashboard=_command_without_usage_stats,
        raylet=lambda command: _add_dashboard_agent_port_flag(_zero_pad_loopback_in_gcs_address(command)),
    )


def _add_fork_server(command: list[str]) -> list[str]:
    """Return the raylet's command line, changed so that `fork_server.py` starts the workers."""
    sockets = [part.partition("=")[2] for part in command if part.startswith("--raylet_socket_name=")]
    if not (
        sockets and machine.current_machine.supports_fork_server() and ray_private.has_worker_entry_point()
    ):
        return command
    client = [sys.executable, "-S", "-P", str(Path(__file__).with_name("fork_client.py"))]
    path = f"{sockets[0]}.fork"
    option = "--python_worker_command="
    wrapper = subprocess.list2cmdline([*client, "worker", path])
    return [*client, "raylet", path, *(part.replace(option, f"{option}{wrapper} ") for part in command)]


def first_free_dashboard_port() -> int:
    """Return the port that Ray's dashboard chooses by default."""
    ports = _DEFAULT_DASHBOARD_PORTS
    return next((port for port in ports if is_port_free(LOOPBACK_IP, port)), ports[0])


@contextmanager
def fast_start() -> Generator[None]:
    """Let a node that starts inside the block fork its workers, and start its dashboard in the background."""
    with (
        ray_private.patch_process_commands(raylet=_add_fork_server),
        ray_private.skip_dashboard_wait(first_free_dashboard_port),
    ):
        yield


def main() -> None:
    """Run Ray's command line."""
    with patch_ray_process_commands(), fast_start():
        ray_private.run_ray_cli()
