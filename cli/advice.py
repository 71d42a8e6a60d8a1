"""Fits the advice in an error message to the system that the command has used.

Actors and gateways cannot know how a client reaches them, so their messages cover both the local system and a URL.
"""

from __future__ import annotations

import os
import re
from contextlib import suppress
from typing import Final

import click

from raylite.protocol.errors import ParameterError
from raylite.router.remote.address import URL_VARIABLE, DatabaseUrl

_COMMAND_KEY: Final = "raylite.command"
_GATEWAY_KEY: Final = "raylite.gateway"
_ADD_URL: Final = re.compile(r" For a remote system, add `--url`\.?")
_URL_IN_PASSING: Final = re.compile(r" \(remotely, with `--url`\)| --url URL(?=`)")
_NO_LOCAL_SYSTEM: Final = re.compile(
    r"Start it with `raylite up`\.|Run the command on a node where raylite has run.*"
)
_ALTERNATIVES_BY_URL: Final = {
    "top": "By URL, `raylite usage '*'` shows the load of each database.",
}


def record_command(context: click.Context) -> None:
    """Remember the running command. Its errors are printed after its context has ended."""
    context.meta[_COMMAND_KEY] = context


def record_url(url: str) -> None:
    """Remember that the running command uses a gateway."""
    if context := click.get_current_context(silent=True):
        context.meta[_GATEWAY_KEY] = DatabaseUrl.parse(url).gateway


def fit_advice(message: str) -> str:
    """Return an error message whose advice suits the command's URL, or else mentions a RAYLITE_URL that it ignored."""
    current = click.get_current_context(silent=True)
    meta = current.meta if current else {}
    if _GATEWAY_KEY in meta:
        return _fit_to_gateway(message, meta[_GATEWAY_KEY])
    command = meta.get(_COMMAND_KEY)
    if command and os.environ.get(URL_VARIABLE) and not command.params.get("data_dir"):
        return _mention_variable(message, command)
    return message


def _fit_to_gateway(message: str, gateway: str) -> str:
    if gateway == _gateway_in_variable():
        return _URL_IN_PASSING.sub("", _ADD_URL.sub("", message))
    message = message.replace("(remotely, with `--url`)", "with the same URL")
    return _ADD_URL.sub(" Give that command the same URL.", message).replace(
        "--url URL`", f"--url {gateway}`"
    )


def _mention_variable(message: str, context: click.Context) -> str:
    name = context.command.name or ""
    gateway = _gateway_in_variable()
    variable = f"{URL_VARIABLE} ({gateway})" if gateway else URL_VARIABLE
    advice = (
        f"This command works only on the local system. For the one at {variable}, "
        f"run the command on one of its nodes. {_ALTERNATIVES_BY_URL.get(name, '')}"
    ).rstrip()
    # `raylite up` would start a second, empty system.
    return _NO_LOCAL_SYSTEM.sub(lambda _: advice, _ADD_URL.sub(lambda _: f" {advice}", message))


def _gateway_in_variable() -> str:
    """Return "" for a malformed URL, which may contain a token."""
    with suppress(ParameterError):
        return DatabaseUrl.parse(os.environ.get(URL_VARIABLE, "")).gateway
    return ""
