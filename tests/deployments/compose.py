"""Five storage nodes and a proxy, each started from the shipped compose.yaml on its own machine."""

import json
import re
import shlex
import signal
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from tests.deployments.containers_page import command
from tests.deployments.podman import MAX_OPEN_FILES, MAX_PROCESSES, Podman
from tests.operations import programs, proxy
from tests.operations.deployment import DEADLINE_SECONDS, Deployment, say
from tests.operations.machines import STORAGE
from tests.operations.units import PRODUCTION
from tests.support.waiting import wait_until

IMAGE = "registry.example/raylite:TAG"
ROLES = dict.fromkeys(STORAGE, "worker") | {"head": "head", "lan": "proxy"}
_PRIORITIZE_RAY_AGENT = (
    "until pid=$(pgrep -f 'dashboard/agent[.]py|::Dashboard[A]gent'); do sleep 1; done; renice -n -7 -p $pid"
)
"""See `Process.prioritize_ray_agent`. A machine sees only its own processes."""


def _filled_in(text, settings):
    """Edit an environment file as its reader would, with quotes only around several words."""
    for name, value in settings.items():
        line = f'{name}="{value}"' if " " in value else f"{name}={value}"
        text, count = re.subn(rf"(?m)^#?{name}=.*", line, text)
        text += "" if count else f"{line}\n"
    return text


class ComposeDeployment(Deployment):
    def __init__(self, machines, builder):
        super().__init__(machines)
        self.engines = {name: Podman(machines[name], images_of=builder) for name in ROLES}
        file = (PRODUCTION / "compose.yaml").read_text()
        file = re.sub(r"(?<=nofile: )\d+", lambda found: str(min(int(found[0]), MAX_OPEN_FILES)), file)
        file = file.replace("{nofile:", f"{{nproc: {MAX_PROCESSES}, nofile:")  # Podman's default is higher
        file = file.replace("- /etc/raylite/tls:", f"- {proxy.certificate(self.lan).parent}:")
        site = (PRODUCTION / "nginx.conf").read_text()
        site = site.replace("192.0.2.", "10.88.0.").replace("db.example.com", "lan")
        for name, engine in self.engines.items():
            settings = self.environment(name) if name in STORAGE else {}
            settings.pop("RAYLITE_DATA", None)  # the container has the shipped path
            (engine.directory / "compose.yaml").write_text(file)
            (engine.directory / "nginx.conf").write_text(site)
            (engine.directory / "raylite.env").write_text(
                _filled_in((PRODUCTION / "raylite.env").read_text(), settings)
            )

    def start(self):
        for engine in self.engines.values():
            engine.boot()
        bucket = f"http://{self.lan.address}:9000"
        self.lan.spawn("bucket", ["moto_server", "-H", self.lan.address, "-p", "9000"])
        proxy.create_certificate(self.lan)
        self.lan.run("sysctl", "-w", *re.findall(r"net\.ipv4\.\S+", (PRODUCTION / "nginx.conf").read_text()))
        wait_until(
            lambda: proxy.curl(self.lan, f"{bucket}/bucket", "-X", "PUT") is not None, what="the bucket"
        )
        proxy.curl(self.lan, f"{bucket}/other-bucket", "-X", "PUT")
        self.create_volumes()
        self.up(*ROLES)
        self.wait_until_healed()
        self.on_head("raylite status")
        self.token = re.search(r"raylite_\S+", self.on_head("token create"))[0]
        self.start_url_client(self.token)
        self.wait_for_writes()

    def create_volumes(self):
        """With this file in its home directory, Ray asks no cloud's metadata service."""
        script = shlex.quote("echo {} > ~/ray_bootstrap_config.yaml")
        for name in STORAGE:
            self.engines[name].run(
                f"podman run --rm -v raylite_state:/var/lib/raylite {IMAGE} sh -c {script}"
            )

    def on_head(self, part):
        """Run one of the page's commands."""
        return self.engines["head"].run(command(part))

    def container(self, name):
        return self.engines[name].inspect(f"raylite-{ROLES[name]}")

    def up(self, *names):
        say(f"starting the containers of {', '.join(names)}")
        for name in names:
            self.engines[name].run(command(f"{ROLES[name]} up -d"))
            assert self.container(name)["State"]["Running"], self.engines[name].logs(f"raylite-{ROLES[name]}")
            self._prioritize_ray_agent(name)

    def down(self, *names):
        """Remove containers at the same time, and check that Podman had to kill none of them."""

        def remove(name):
            engine, removed = self.engines[name], self.container(name)["Id"]
            self._keep_log(name)
            engine.run(command("worker down").replace("worker", ROLES[name]))
            assert engine.run("podman ps --all --quiet") == ""
            events = engine.run(f"podman events --stream=false --format json --filter container={removed}")
            *_, end = (one for one in map(json.loads, events.splitlines()) if one["Status"] == "died")
            status = end.get("ContainerExitCode", 0)
            say(f"the container of {name} has exited with {status}")
            assert status != 128 + signal.SIGKILL

        with ThreadPoolExecutor(len(names)) as pool:
            list(pool.map(remove, names))

    def boot(self, *names):
        """Start machines, and do what podman-restart.service does."""
        unit = Path("/lib/systemd/system/podman-restart.service").read_text()
        for name in names:
            self.engines[name].boot()
            self.engines[name].run(re.search(r"(?m)^ExecStart=(.*)", unit)[1], LOGGING="")
            self._prioritize_ray_agent(name)

    def _prioritize_ray_agent(self, name):
        if name in STORAGE:
            self.machines[name].spawn("renice", ["sh", "-c", _PRIORITIZE_RAY_AGENT])

    def _keep_log(self, name):
        """A machine keeps the output of each command."""
        self.engines[name].logs(f"raylite-{ROLES[name]}")

    def keep_logs(self):
        for name in ROLES:
            if self.machines[name].is_on:
                self._keep_log(name)
                data = "/var/lib/containers/storage/volumes/raylite_state/_data/data"
                self.engines[name].run(f"cat {data}/logs/raylite.jsonl", check=False)

    def raylite(self, *arguments, check=True):
        engine = self.engines["head"]
        script = shlex.join(["podman", "exec", "raylite-head", "raylite", *arguments])
        return engine.run_with_status(script, check=check)

    def wait_for_services(self):
        wait_until(lambda: self.is_ready("head"), DEADLINE_SECONDS, what="the head's gateway")

    def stop_url_client(self):
        self.lan.run("sh", "-c", f"kill $(pgrep -f '{programs.__file__} writ[e]')")

    def dump(self):
        program = "python", "-P", programs.__file__, "dump", f"{proxy.URL}/db/"
        return json.loads(self.lan.run(*program, environment=self._url_environment)[1])
