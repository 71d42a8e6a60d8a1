"""The `serve` command."""

from __future__ import annotations

import os
import secrets
from pathlib import Path
from typing import TYPE_CHECKING

import click

from raylite.cli.commands.common import (
    UNKNOWN_REGION_HELP,
    data_dir_option,
    json_option,
    open_cli_session,
    refuse_empty,
)
from raylite.cli.commands.help import Command
from raylite.cli.printing import output
from raylite.cli.printing.progress import show_progress_spinner
from raylite.protocol import limits

if TYPE_CHECKING:
    from raylite.actors.cluster.gateways import GatewayOptions

_PEM_FILE_PARAM_TYPE = click.Path(exists=True, dir_okay=False, resolve_path=True)


@click.command(
    cls=Command,
    examples=[
        "raylite serve",
        "raylite serve --host 0.0.0.0 --tls-cert cert.pem --tls-key key.pem",
        "raylite serve --every-node --host 0.0.0.0",
        "raylite serve --stop",
        "raylite serve --local --data ./data --database shop --insecure",
    ],
)
@click.option(
    "--host", default="127.0.0.1", show_default=True, metavar="HOST", help="The address to listen on."
)
@click.option(
    "--port",
    type=click.IntRange(1, 65535),
    default=limits.DEFAULT_HTTP_GATEWAY_PORT,
    show_default=True,
    metavar="PORT",
    help="The port to listen on.",
)
@click.option(
    "--region",
    default="",
    metavar="REGION",
    help=f"The gateway's region, which determines the nearest replica for its reads. {UNKNOWN_REGION_HELP}  "
    "[default: the region of the gateway's node]",
)
@click.option(
    "--tls-cert",
    "certificate",
    type=_PEM_FILE_PARAM_TYPE,
    help="Serve HTTPS with this PEM certificate. The file must have the same path on every node that runs a gateway.",
)
@click.option(
    "--tls-key",
    "private_key",
    type=_PEM_FILE_PARAM_TYPE,
    help="The PEM private key that belongs to --tls-cert.",
)
@click.option(
    "--rate",
    type=click.FloatRange(0),
    default=0.0,
    show_default=True,
    metavar="N",
    help="Allow each API token N requests per second at each gateway. 0 means no limit.",
)
@click.option(
    "--workers",
    type=click.IntRange(1, 64),
    default=1,
    show_default=True,
    metavar="N",
    help="Run each gateway as N processes on the one port, to use N cores. They divide the databases among them, so "
    "a single database gets no faster. Requires Linux.",
)
@click.option(
    "--insecure",
    is_flag=True,
    help="Accept requests without an access token. Allowed only if --host is a loopback address.",
)
@click.option(
    "--allow-origin",
    "origins",
    multiple=True,
    metavar="ORIGIN",
    help="Accept browser requests from the pages of this origin, such as https://example.com. Repeat the option for "
    "more origins. `*` accepts every request that has a token.",
)
@click.option(
    "--advertise-url",
    default="",
    metavar="URL",
    help="The URL at which clients reach this gateway and no other. libSQL's drivers continue their transactions "
    "there, so a load balancer need not be sticky. `{address}` stands for the address of the gateway's node.",
)
@click.option(
    "--local",
    is_flag=True,
    help="Run the databases in this process too, without a Ray cluster, until Ctrl-C. $RAYLITE_TOKEN, or "
    "else a random token, has all rights. The command prints that token at a terminal or with --json, and otherwise "
    "keeps it in the file `token` of the data directory. Create others with `raylite token create --url`.",
)
@click.option(
    "--token-file",
    type=click.Path(dir_okay=False, resolve_path=True, path_type=Path),
    help="With --local, read the token that has all rights from this file, unless $RAYLITE_TOKEN is set. If the file "
    "is missing or empty, save the random token in it, so that later starts accept that token. Only --json "
    "also prints it.",
)
@click.option(
    "--database",
    "databases",
    multiple=True,
    metavar="NAME",
    callback=refuse_empty,
    help="With --local, create this database if it does not exist. Repeat the option for more databases.",
)
@click.option(
    "--set",
    "assignments",
    multiple=True,
    metavar="NAME=VALUE",
    help="With --local, change a setting, as `raylite up --set` does. Repeat the option to change several.",
)
@click.option(
    "--every-node",
    is_flag=True,
    help="Keep a gateway on every storage node, also after restarts and on nodes that join later. With --stop, "
    "stop the gateways of all nodes.",
)
@click.option(
    "--stop",
    is_flag=True,
    help="Stop the gateway that listens on --port, after its in-flight requests finish.",
)
@data_dir_option
@json_option
def serve(
    host: str,
    port: int,
    region: str,
    certificate: str | None,
    private_key: str | None,
    rate: float,
    workers: int,
    insecure: bool,
    origins: tuple[str, ...],
    advertise_url: str,
    local: bool,
    token_file: Path | None,
    databases: tuple[str, ...],
    assignments: tuple[str, ...],
    every_node: bool,
    stop: bool,
    data_dir: Path | None,
    as_json: bool,
) -> None:
    """Start or stop the HTTP API.

    The command starts a gateway (an actor that serves the API) on this node and prints its URL. The gateway keeps
    running in the background after the command exits. Requests need a token from `raylite token create`.

    That gateway ends with its node. With --every-node, gateways return by themselves until you run --stop, also on a
    single machine. Gateways with --insecure never return.

    The gateway serves D1's protocols, and each database at the URL /db/NAME for raylite's and libSQL's clients.
    """
    from raylite.actors.cluster.gateways import GatewayOptions
    from raylite.gateway import gateway
    from raylite.protocol.gateways import ADDRESS_PLACEHOLDER
    from raylite.router.background import background

    if bool(certificate) != bool(private_key):
        raise click.UsageError("--tls-cert and --tls-key must be used together.")
    if every_node and advertise_url and ADDRESS_PLACEHOLDER not in advertise_url:
        raise click.UsageError("With --every-node, --advertise-url must contain {address}.")
    if local and ADDRESS_PLACEHOLDER in advertise_url:
        raise click.UsageError("With --local, --advertise-url cannot contain {address}.")
    listen = GatewayOptions(
        host,
        port,
        region,
        certificate or "",
        private_key or "",
        insecure,
        rate,
        origins,
        advertise_url,
        worker_count=workers,
    )
    if local:
        if workers > 1:
            raise click.UsageError("--local runs in one process, so it cannot be used with --workers.")
        if stop or every_node:
            raise click.UsageError("--local cannot be used together with --stop or --every-node.")
        if token_file and insecure:
            raise click.UsageError("--token-file cannot be used together with --insecure.")
        _serve_locally(listen, data_dir, token_file, databases, assignments, as_json=as_json)
        return
    if token_file:
        raise click.UsageError("--token-file requires --local. Otherwise use `raylite token create`.")
    if assignments:
        raise click.UsageError("--set requires --local. Otherwise use `raylite upgrade --set`.")
    if databases:
        raise click.UsageError("--database requires --local. Otherwise use `raylite create`.")
    with open_cli_session(data_dir):
        if stop:
            note = f"Gateways on port {port} no longer start by themselves on any node, until `serve --every-node`."
            ended = background.run(
                gateway.stop_gateways(
                    port, every_node=every_node, on_withdrawn=lambda: output.print_note(note)
                )
            )
            output.print_list_with_heading("ended", ended, as_json=as_json)
            return
        output.print_list_with_heading(
            "serving", start_http_gateways(listen, every_node=every_node), as_json=as_json
        )


def _serve_locally(
    listen: GatewayOptions,
    data_dir: Path | None,
    token_file: Path | None,
    databases: tuple[str, ...],
    assignments: tuple[str, ...],
    *,
    as_json: bool,
) -> None:
    from raylite.cli.lifecycle.settings import parse_setting_overrides
    from raylite.cli.token_file import read_token, save_token
    from raylite.gateway.local import serve_locally
    from raylite.router.remote.address import TOKEN_VARIABLE
    from raylite.runtime.platform.paths import data_directory

    given = os.environ.get(TOKEN_VARIABLE, "").strip()
    folder = data_directory(data_dir)
    facts: dict[str, object] = {"serving": [listen.url], "data": str(folder)}
    if not (token_file or as_json or output.is_at_terminal() or listen.allows_unauthenticated):
        token_file = folder / "token"  # a pipe often ends in a log
    if token_file and not given:
        given = read_token(token_file)
        facts["token_file"] = str(token_file)
    secret = given or secrets.token_hex(16)

    def on_ready() -> None:
        if not (given or listen.allows_unauthenticated):
            # A start that fails earlier must not save a token that --json never prints.
            if token_file:
                save_token(token_file, secret)
            if as_json or not token_file:
                facts["token"] = secret
        output.print_key_value_pairs(facts, as_json=as_json)

    serve_locally(listen, folder, secret, databases, parse_setting_overrides(assignments), on_ready)


def start_http_gateways(listen: GatewayOptions, *, every_node: bool = False) -> list[str]:
    """Start the HTTP gateways and return their URLs. This process must already be connected to raylite."""
    from raylite.gateway import gateway
    from raylite.router.background import background

    with show_progress_spinner(f"Starting the HTTP API on port {listen.port}"):
        return background.run(gateway.ensure_gateways_running(listen, every_node=every_node))
