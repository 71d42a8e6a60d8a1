"""moto's EC2, IAM and S3, with a machine and an SSH server behind each running instance.

The machines have no route out. Each reaches moto on its own loopback address.
"""

import ctypes
import logging
import subprocess
import sys
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from pathlib import Path

import boto3
from moto.server import DomainDispatcherApplication, create_backend_app
from tests.operations.machines import Machine
from werkzeug.serving import make_server

ENVIRONMENT = {
    "AWS_ENDPOINT_URL": "http://127.0.0.1:5000",
    "AWS_REGION": "us-east-1",
    "AWS_ACCESS_KEY_ID": "dummy",
    "AWS_SECRET_ACCESS_KEY": "dummy",
    "AWS_EC2_METADATA_DISABLED": "true",
    "RAY_USAGE_STATS_ENABLED": "0",
    "RAY_USAGE_STATS_REPORT_URL": "disabled",
}
# Stands in for `ray stop`, which matches processes by name. It ends this machine's in the same order.
STOP_RAY = """
import contextlib, os, psutil
assert os.path.samefile("/mnt", os.environ["HOME"]), "this is no instance"
lines = {one: " ".join(one.info["cmdline"] or ()) for one in psutil.process_iter(["name", "cmdline"])}
own = [one for one, line in lines.items() if "/mnt/ray/session_" in line or line.startswith("ray::")]
for rank in range(3):
    group = [one for one in own if {"raylet": 0, "gcs_server": 2}.get(one.info["name"], 1) == rank]
    for end in psutil.Process.terminate, psutil.Process.kill:
        for one in group:
            with contextlib.suppress(psutil.NoSuchProcess):
                end(one)
        group = psutil.wait_procs(group, timeout=5)[1]
with contextlib.suppress(FileNotFoundError):
    os.unlink("/mnt/ray/ray_current_cluster")
"""
START_SSHD = (
    "mount --bind ~/passwd /etc/passwd && mount -t tmpfs run /run && mkdir -m 755 /run/sshd"
    " && mount --bind ~ /mnt"  # a worker uses the same temporary directory as its head
    " && exec /usr/sbin/sshd -D -e -f ~/sshd"
)


class Cloud:
    """`stopped` lists the ids of the instances whose machines were switched off."""

    def __init__(self, root, logs, cleanup: ExitStack):
        logging.getLogger("werkzeug").setLevel(logging.ERROR)
        self._root, self._logs, self._cleanup = root, logs, cleanup.enter_context(ExitStack())
        self._moto, self._lock = DomainDispatcherApplication(create_backend_app), threading.Lock()
        self.machines, self.stopped = {}, []
        endpoint = f"http://127.0.0.1:{self._serve(0).port}"
        session = boto3.Session("dummy", "dummy", region_name="us-east-1")
        self.ec2, self.iam, self.s3 = (
            session.client(one, endpoint_url=endpoint) for one in ("ec2", "iam", "s3")
        )
        self.laptop = Machine("lan", root, logs, None, self._cleanup)
        self._serve_on(self.laptop)
        self.laptop.boot()
        closed = threading.Event()
        cleanup.callback(cleanup.enter_context(ThreadPoolExecutor(1)).submit(self._follow_ec2, closed).result)
        cleanup.callback(closed.set)

    def instances(self):
        return [one for group in self.ec2.describe_instances()["Reservations"] for one in group["Instances"]]

    def _respond(self, request, start_response):
        with self._lock:  # moto is not thread-safe
            return self._moto(request, start_response)

    def _serve(self, port):
        server = make_server("127.0.0.1", port, self._respond, threaded=True)
        threading.Thread(target=server.serve_forever, daemon=True).start()
        self._cleanup.callback(server.shutdown)
        return server

    def _serve_on(self, machine):
        def enter_and_serve():
            with open(f"/run/netns/{machine.namespace}") as namespace:
                assert ctypes.CDLL(None).setns(namespace.fileno(), 0) == 0
            self._serve(5000)

        with ThreadPoolExecutor(1) as thread:
            thread.submit(enter_and_serve).result()

    def _follow_ec2(self, closed):
        while not closed.wait(1):
            for instance in self.instances():
                name, is_running = instance["InstanceId"], instance["State"]["Name"] == "running"
                if name not in self.machines:
                    self.machines[name] = self._install(instance["PrivateIpAddress"])
                machine = self.machines[name]
                if is_running and not machine.is_on:
                    machine.boot()
                    machine.spawn("sshd", ["sh", "-c", START_SSHD])
                elif machine.is_on and not is_running:
                    machine.cut_power()
                    self.stopped.append(name)

    def _install(self, address):
        """Return a new machine, on which this environment's packages are already installed."""
        machine = Machine(
            f"i{len(self.machines)}", self._root, self._logs, self.laptop, self._cleanup, address
        )
        self._serve_on(machine)
        home, (key,) = machine.folder, self.laptop.folder.glob(".ssh/*.pem")
        variables = ENVIRONMENT | {"RAY_TMPDIR": "/mnt", "RAYLITE_DATA": machine.data}
        files = {
            ".bashrc": "# empty\n",
            "passwd": f"ubuntu:*:0:0::{home}:/bin/bash\n{Path('/etc/passwd').read_text()}",
            "key.pub": subprocess.check_output(["ssh-keygen", "-y", "-f", key], text=True),
            "sshd": f"HostKey {key}\nAuthorizedKeysFile {home}/key.pub\nStrictModes no\nPidFile none\n"
            f"SetEnv {' '.join(f'{name}={value}' for name, value in variables.items())}\n",
            "start-raylite.log": "",
            "stop.py": STOP_RAY,
            "venv/bin/ray": f'#!/bin/sh\n[ "$1" = stop ] && exec {sys.executable} -P ~/stop.py\n'
            # Ray gives up on a node that has to share two cores with other starts.
            f'exec flock --close {self._root}/start.lock {sys.prefix}/bin/ray "$@"\n',
        }
        (home / "venv/bin").mkdir(parents=True)
        for name, text in files.items():
            (home / name).write_text(text)
        (home / "venv/bin/ray").chmod(0o755)
        (home / "venv/bin/raylite").symlink_to(f"{sys.prefix}/bin/raylite")
        self._cleanup.callback(
            subprocess.run, ["cp", home / "start-raylite.log", self._logs / f"{machine.name}-up.log"]
        )
        return machine
