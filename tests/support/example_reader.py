"""The environment of a reader who runs the manual's examples on real Ray."""

import os
import shlex
import tempfile
from contextlib import contextmanager, suppress

import psutil
from tests.support.doc_examples import reader_environment

from raylite.actors.cluster import ray_node, ray_version
from raylite.actors.cluster.system import RAY_NODE_ENVIRONMENT_VARIABLES
from raylite.cli.lifecycle.cluster import find_free_ports
from raylite.protocol.limits import MIN_OBJECT_STORE_BYTES

START_RAY_NODE = """#!/bin/sh
export {settings}
if [ "$1" = --head ]; then
    export RAY_ENABLE_WINDOWS_OR_OSX_CLUSTER=0  # or Ray replaces 127.0.0.1 with the machine's outward address
    set -- "$@" --node-ip-address=127.0.0.1 --port={port} --temp-dir={temp_dir} --include-dashboard=false
else
    export RAY_ENABLE_WINDOWS_OR_OSX_CLUSTER=1 RAYLITE_DATA="$HOME/disk-$$"
    set -- "$@" --node-ip-address=127.0.0.2
fi
exec {ray} start "$@" --dashboard-agent-listen-port=0 --object-store-memory={memory} --disable-usage-stats
"""


@contextmanager
def reader(folder, s3):
    """Yield the variables of a reader who has an S3 server. Afterwards, end everything that the reader started."""
    variables = reader_environment(folder) | {
        "AWS_ENDPOINT_URL": s3,
        "AWS_REGION": "us-east-1",
        "AWS_ACCESS_KEY_ID": "test",
        "AWS_SECRET_ACCESS_KEY": "test",
        **ray_version.TOKEN_MODE_VARIABLES,
    }
    # Ray's sockets need a short path.
    with tempfile.TemporaryDirectory(prefix="ex", dir="/tmp", ignore_cleanup_errors=True) as temp_dir:
        (port,), script = find_free_ports(1), folder / "home/bin/start-ray-node"
        script.parent.mkdir()
        script.write_text(
            START_RAY_NODE.format(
                settings=shlex.join(map("=".join, RAY_NODE_ENVIRONMENT_VARIABLES.items())),
                ray=shlex.join(ray_node.RAY_COMMAND),
                port=port,
                temp_dir=temp_dir,
                memory=MIN_OBJECT_STORE_BYTES,
            )
        )
        script.chmod(0o755)
        variables |= {
            "HEAD": ray_node.zero_pad_loopback_ip(f"127.0.0.1:{port}"),
            "PATH": os.pathsep.join([str(script.parent), variables["PATH"]]),
            "TMPDIR": temp_dir,
            "RAY_TMPDIR": temp_dir,
        }
        try:
            yield variables
        finally:
            kill_processes_with_home(variables["HOME"])


def kill_processes_with_home(home):
    """Kill the processes that inherited a test's private home directory, and their descendants."""
    found = set()
    for process in psutil.process_iter():
        with suppress(psutil.Error):
            if process.environ().get("HOME") == home:
                found |= {process, *process.children(recursive=True)}
    for process in found:
        with suppress(psutil.NoSuchProcess):
            process.kill()
    psutil.wait_procs(found, timeout=10)
