"""Podman on a simulated machine, and local stand-ins for the base images that the shipped files name.

A stand-in has Debian's required packages and the one program of its official image. It has no compiler, git or procps.
"""

import json
import re
import resource
import shlex
import subprocess
import venv

from tests.deployments import debian
from tests.operations.units import PRODUCTION

MAX_OPEN_FILES = resource.getrlimit(resource.RLIMIT_NOFILE)[1]
MAX_PROCESSES = resource.getrlimit(resource.RLIMIT_NPROC)[1]
"""The containers ask for no more than these limits, because a test may lack the right to raise them."""
WITHOUT_CGROUPS = "--runtime-flag=cgroup-manager=disabled"
"""A build does not read `cgroups` in containers.conf."""
_INSTALL_SECONDS = 600
_ENGINE = """
[containers]
cgroups = "disabled"  # the containers stay within the limits of whatever runs the tests
default_ulimits = ["nofile={files}:{files}", "nproc={processes}:{processes}"]
log_driver = "k8s-file"
[engine]
cgroup_manager = "cgroupfs"
events_logger = "file"
pull_policy = "never"
[network]
network_config_dir = "/var/lib/networks"
default_subnet = "10.99.0.0/24"  # the machines use the usual one
"""
_STORAGE = """
[storage]
driver = "overlay"
graphroot = "/var/lib/containers/storage"
runroot = "/run/containers/storage"
[storage.options]
additionalimagestores = {shared}
"""


class Podman:
    """The container engine of one machine. Its storage, locks and networks exist only on that machine."""

    def __init__(self, machine, images_of=None):
        self.machine, self.directory = machine, machine.folder / "work"
        self._state = machine.folder / "var-lib"
        self._compose = images_of._compose if images_of else machine.folder / "podman-compose"
        self._environment = {
            "CONTAINERS_CONF": machine.folder / "containers.conf",
            "CONTAINERS_STORAGE_CONF": machine.folder / "storage.conf",
        }
        self.directory.mkdir()
        self._state.mkdir()
        shared = [str(images_of._state / "containers/storage")] if images_of else []
        engine = _ENGINE.format(files=MAX_OPEN_FILES, processes=MAX_PROCESSES)
        self._environment["CONTAINERS_CONF"].write_text(engine)
        self._environment["CONTAINERS_STORAGE_CONF"].write_text(_STORAGE.format(shared=json.dumps(shared)))

    def boot(self):
        self.machine.boot()
        self.run(
            f"mount --bind {self._state} /var/lib && mount -t tmpfs run /run && mount -t tmpfs shm /dev/shm"
            " && mount -t cgroup2 cgroup /sys/fs/cgroup"  # `ip netns exec` has mounted an empty /sys
        )

    def run_with_status(self, script, *, check=True, **variables):
        """Run a shell command in `directory`, and return its exit status and output."""
        path = f"PATH={self._compose}/commands:$PATH"
        command = "bash", "-euo", "pipefail", "-c", f"cd {self.directory}; {path}; {script}"
        return self.machine.run(*command, environment=self._environment | variables, check=check)

    def run(self, script, **options):
        return self.run_with_status(script, **options)[1]

    def inspect(self, container):
        return json.loads(self.run(f"podman container inspect {container}"))[0]

    def logs(self, container):
        return self.run(f"podman logs {container} 2>&1", check=False)

    def install_compose(self):
        """Debian 12's podman-compose cannot start a container on the host's network."""
        pip = "pip", "--python", self._compose / "bin/python", "install", "--quiet"
        venv.create(self._compose, symlinks=True)
        subprocess.run([*pip, "podman-compose==1.6.*"], check=True, timeout=_INSTALL_SECONDS)
        (self._compose / "commands").mkdir()
        (self._compose / "commands/podman-compose").symlink_to("../bin/podman-compose")

    def build_base_images(self):
        """Build the images that the Dockerfile and compose.yaml would pull. Only the host downloads anything."""
        name, version = re.search(
            r"(?m)^FROM (\S*python:(3\.\d+)\S*)", (PRODUCTION / "Dockerfile").read_text()
        ).groups()
        prefix = self.machine.folder / "python"  # conda-forge's build brings the libraries that it needs
        install = (
            f"micromamba create --yes --quiet --prefix {prefix} --override-channels --channel conda-forge"
        )
        subprocess.run([*install.split(), f"python={version}"], check=True, timeout=_INSTALL_SECONDS)
        self._build(
            name,
            debian.root("ca-certificates", "netbase", "tzdata"),
            f"copy base {prefix}/lib /usr/local/lib",
            f"copy base {prefix}/bin/python{version} /usr/local/bin/",
            f"copy base {debian.wheelhouse(prefix / 'bin/python')} /wheels",
            _shell(
                f"cd /usr/local; rm -r lib/python{version}/site-packages/*; ln -s python{version} bin/python",
                "bin/python -m ensurepip --default-pip",
                "bin/pip config --global set global.no-index true",
                "bin/pip config --global set global.find-links /wheels",
            ),
            "config --env PATH=/usr/local/bin:/usr/local/sbin:/usr/sbin:/usr/bin:/sbin:/bin --env LANG=C.UTF-8 base",
        )
        self._build(
            "docker.io/library/nginx:stable",
            debian.root("nginx"),
            _shell("rm /etc/nginx/sites-enabled/default", "ln -sf /dev/stderr /var/log/nginx/error.log"),
            """config --stop-signal SIGQUIT --cmd 'nginx -g "daemon off;"' base""",
        )

    def _build(self, name, root, *steps):
        name = name if "/" in name else f"docker.io/library/{name}"
        first = "from --pull=never --name base scratch", f"copy base {root} /"
        for step in (*first, *steps, f"commit --rm --format docker base {name}"):
            self.run(f"buildah {step}")


def _shell(*commands):
    return f"run {WITHOUT_CGROUPS} --network=none base sh -ec {shlex.quote('; '.join(commands))}"
