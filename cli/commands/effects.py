"""What each command does to the local system, and the check that RAYLITE_URL names no other system."""

from __future__ import annotations

import os
import shlex
import socket
from collections.abc import Callable, Mapping
from enum import Enum, auto
from ipaddress import ip_address
from typing import Final
from urllib.parse import urlsplit

import click

from raylite.protocol import limits
from raylite.protocol.errors import Error, NotAllowed, Unreachable, UnsupportedVersion
from raylite.protocol.errors.extras import has_server
from raylite.router.remote.address import URL_VARIABLE, DatabaseUrl
from raylite.runtime.platform.paths import data_directory


class Effect(Enum):
    """What a command does to the local system."""

    UNRELATED = auto()
    """The command works only on its arguments, or on a temporary system."""
    READS = auto()
    STARTS = auto()
    """The command starts the system or its gateway, so no gateway need respond."""
    CHANGES = auto()
    """The command loses no data, so a script may run it while the gateway on this machine is stopped."""
    DESTROYS = auto()
    """The command can delete or replace data."""


_EFFECTS: Final[Mapping[str, Effect | Callable[[Mapping[str, object]], Effect]]] = {
    **dict.fromkeys(
        (
            "cold copy",
            "cold extract",
            "cold new-key",
            "cold rotate-key",
            "demo",
            "migrations create",
        ),
        Effect.UNRELATED,
    ),
    **dict.fromkeys(
        ("export", "info", "insights", "list", "logs", "migrations list", "queries", "status"), Effect.READS
    ),
    **dict.fromkeys(("prometheus", "time-travel info", "token list", "top", "usage", "verify"), Effect.READS),
    **dict.fromkeys(("time-travel diff", "time-travel log"), Effect.READS),
    **dict.fromkeys(("backup", "down", "drain", "rebalance", "replace-follower", "upgrade"), Effect.CHANGES),
    "reset-routing": Effect.CHANGES,
    **dict.fromkeys(("restore", "up"), Effect.STARTS),
    "durability": lambda given: Effect.CHANGES if given["choice"] else Effect.READS,
    "placement": lambda given: Effect.CHANGES if given["mode"] else Effect.READS,
    "recover": lambda given: Effect.DESTROYS if given["name"] else Effect.STARTS,
    "serve": lambda given: Effect.CHANGES if given["stop"] else Effect.STARTS,
    "tail": lambda given: Effect.CHANGES if given["enable"] else Effect.READS,
}
"""Every other command counts as one that destroys data. A new command therefore gets the strictest check."""


def effect_of(context: click.Context) -> Effect:
    """Return the effect of a command with the arguments that it was given."""
    effect = _EFFECTS.get(_command_name(context), Effect.DESTROYS)
    return effect if isinstance(effect, Effect) else effect(context.params)


def refuse_change_meant_for_another_system(context: click.Context) -> None:
    """Raise if a command without `--url` would change the local system, although RAYLITE_URL may name another.

    Raises:
        NotAllowed: The URL names another system.
        Unreachable: The URL does not tell which system it names.
    """
    url = os.environ.get(URL_VARIABLE)
    effect = effect_of(context)
    if not url or effect in (Effect.UNRELATED, Effect.READS) or context.params.get("data_dir"):
        return
    if any(one.name == "url" for one in context.command.params) or not has_server():
        return
    advice = (
        f"`raylite {_command_name(context)}` works only on the local system. "
        f"If you mean that system, unset {URL_VARIABLE} or add --data {shlex.quote(str(data_directory(None)))}."
    )
    try:
        gateway = DatabaseUrl.parse(url).gateway
        named = _system_id_at(gateway)
    except Error as error:
        if effect is Effect.STARTS or (effect is Effect.CHANGES and _is_closed_port_on_this_machine(url)):
            return
        raise Unreachable(
            f"cannot tell whether {URL_VARIABLE} names the local system", error.summary, advice
        ) from None
    if named != _local_system_id():
        raise NotAllowed(
            f"changing the local system while {URL_VARIABLE} names another one ({gateway})",
            f"{advice} For the other system, run the command on one of its nodes.",
        )


def _is_closed_port_on_this_machine(url: str) -> bool:
    import psutil

    own = {one.address for addresses in psutil.net_if_addrs().values() for one in addresses}
    try:
        parts = urlsplit(DatabaseUrl.parse(url).gateway)
        place = (parts.hostname, parts.port or (443 if parts.scheme == "https" else 80))
        hosts = {str(found[4][0]) for found in socket.getaddrinfo(*place)}
        if all(host in own or ip_address(host).is_loopback for host in hosts):
            socket.create_connection(place, limits.CONNECT_TIMEOUT_SECONDS, all_errors=True).close()
    except (
        ExceptionGroup
    ) as failures:  # `localhost` can also have an IPv6 address that the machine cannot use
        return failures.subgroup(ConnectionRefusedError) is not None
    except (OSError, UnicodeError, Error):
        pass
    return False


def _command_name(context: click.Context) -> str:
    parent = context.parent
    return "" if parent is None else f"{_command_name(parent)} {context.command.name}".strip()


def _system_id_at(gateway: str) -> str:
    from raylite.router.background import background
    from raylite.router.remote.gateway import GatewayClient

    return background.run(GatewayClient(gateway, token="").system_id(limits.CONNECT_TIMEOUT_SECONDS))


def _stored_system_id() -> str | None:
    from raylite.actors.startup.data_directory import DataDirectory

    record = DataDirectory(data_directory(None)).read_contents().system_record
    return record.system_id if record else None


def _local_system_id() -> str | None:
    """Return the id of the system that a command would join, else that of the data directory, else None."""
    from raylite.cli.session import CliSession
    from raylite.client import lifecycle

    try:
        with CliSession.connect_to_running_system(None):
            return lifecycle.settings().system_id
    except (Unreachable, UnsupportedVersion):
        return _stored_system_id()
