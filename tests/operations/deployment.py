"""Five storage nodes under load, installed as docs/operations/production.md describes."""

import json
import secrets
import shutil
import signal
import sys
import time
from contextlib import contextmanager
from pathlib import Path

from tests.operations import history, programs, proxy
from tests.operations.machines import ADDRESS, STORAGE, WORKERS
from tests.operations.programs import DATABASES
from tests.operations.regions import LANS, NODES
from tests.operations.units import PRODUCTION, read_environment
from tests.support.waiting import wait_until

DEADLINE_SECONDS = 240
_BUCKET_SERVER = f"http://{ADDRESS['lan']}:9000"
_URL_PREFIX = f"{proxy.URL}/db/"
_PROGRAM = sys.executable, "-P", programs.__file__
_SETTINGS = {
    "RAY_ADDRESS": f"{ADDRESS['head']}:6379",
    "AWS_ENDPOINT_URL": _BUCKET_SERVER,
    "AWS_ALLOW_HTTP": "true",
    "AWS_ACCESS_KEY_ID": "dummy",
    "AWS_SECRET_ACCESS_KEY": "dummy",
    "AWS_EC2_METADATA_DISABLED": "true",
    # Six nodes share one computer.
    "START_OPTIONS": "--num-cpus=1 --object-store-memory=80000000",
    "RAY_LOG_MONITOR_MANY_FILES_THRESHOLD": "0",
    "RAY_raylet_check_gc_period_milliseconds": "1000",
}
"""What the tests add to the shipped environment file."""


def say(text):
    print(f"{time.strftime('%X')} {text}", flush=True)


def _regional_prefix(region):
    return f"http://{NODES[region][0]}:8787/db/"


class Deployment:
    def __init__(self, machines, up_options=""):
        self.machines, self.head, self.lan = machines, machines["head"], machines["lan"]
        self.pauses, self._outputs = [], {"direct": [], "url": []}
        self._url_environment = {"SSL_CERT_FILE": str(proxy.certificate(self.lan))}
        self.command, self._direct_client = ["raylite"], None
        token = secrets.token_hex(32)
        for name in (*STORAGE, "app"):
            settings = _SETTINGS | {"NODE_IP": ADDRESS[name], "RAY_AUTH_TOKEN": token}
            labels = ["raylite.io/storage=false"] if name == "app" else []
            if region := machines[name].region:
                labels = [*(labels or ["raylite.io/storage=true"]), f"ray.io/availability-region={region}"]
            settings |= {"NODE_LABELS": ",".join(labels)} if labels else {}
            shipped = machines[name].localize((PRODUCTION / "raylite.env").read_text())
            shipped = shipped.replace("db.example.com", "lan")
            settings["UP_OPTIONS"] = f"{read_environment(shipped)['UP_OPTIONS']} {up_options}"
            added = "".join(f'{key}="{value}"\n' for key, value in settings.items())
            (machines[name].folder / "raylite.env").write_text(shipped + added)

    def start_proxy_and_bucket(self, command=("moto_server", "-H", ADDRESS["lan"], "-p", "9000")):
        self.lan.boot()
        self.bucket = self.lan.spawn("bucket", command, _SETTINGS)
        proxy.start_nginx(self.lan)
        put = "-X", "PUT", "--aws-sigv4", "aws:amz:us-east-1:s3", "--user", "dummy:dummy"
        wait_until(
            lambda: proxy.curl(self.lan, f"{_BUCKET_SERVER}/bucket", *put) is not None, what="the bucket"
        )
        proxy.curl(self.lan, f"{_BUCKET_SERVER}/other-bucket", *put)

    def start_nodes(self):
        """Start the system without clients, and return an admin token."""
        self.start_proxy_and_bucket()
        self.boot(*STORAGE, "app")
        self.wait_for_services()
        _, created = self.raylite("token", "create", "app", "--scope", "admin", "--json")
        return json.loads(created)["token"]

    def start(self):
        self.start_url_client(self.start_nodes())
        self.start_direct_client()
        self.wait_for_writes()

    def boot(self, *names):
        say(f"booting {', '.join(names)}")
        for name in names:
            self.machines[name].boot("raylite-head.service" if name == "head" else "raylite-worker.service")

    def use_token(self, token):
        self._url_environment["RAYLITE_TOKEN"] = token

    def start_url_client(self, token):
        self.use_token(token)
        self.lan.run(*_PROGRAM, "create", _URL_PREFIX, environment=self._url_environment)
        client = self.lan.spawn("client", [*_PROGRAM, "write", _URL_PREFIX, "url"], self._url_environment)
        self._outputs["url"].append(client.output)

    def start_regional_clients(self, token, home, regions):
        """Create the databases in the region `home`. Each of `regions` writes to them through its own gateway."""
        self.use_token(token)
        self.lan.run(*_PROGRAM, "create", _URL_PREFIX, home, environment=self._url_environment)
        for region in regions:
            machine = self.machines[LANS[region]]
            machine.boot()
            command = [*_PROGRAM, "write", _regional_prefix(region), region]
            self._outputs[region] = [machine.spawn("client", command, self._url_environment).output]

    def run_in_region(self, region, program, *arguments):
        """Run a program of programs.py beside a region's client, and return what it has printed."""
        command = *_PROGRAM, program, _regional_prefix(region), *arguments
        return json.loads(self.machines[LANS[region]].run(*command, environment=self._url_environment)[1])

    def start_in_region(self, region, program, *arguments):
        """Start a program of programs.py beside a region's client, and return the file with its output."""
        command = [*_PROGRAM, program, _regional_prefix(region), *arguments]
        return self.machines[LANS[region]].spawn("client", command, self._url_environment).output

    def start_direct_client(self):
        """Start the application, and restart it until it can connect."""
        command = [*_PROGRAM, "write", "", f"direct-{len(self._outputs['direct'])}"]
        client = self._direct_client = self.machines["app"].spawn(
            "client", ["sh", "-c", 'until "$@"; do sleep 5; done', "sh", *command], self.environment("app")
        )
        self._outputs["direct"].append(client.output)

    def stop_direct_client(self):
        if self._direct_client:
            self._direct_client.signal_inside(signal.SIGKILL, descendants=True)
        self._direct_client = None

    @property
    def _running_clients(self):
        stopped = () if self._direct_client else ("direct",)
        return [kind for kind, outputs in self._outputs.items() if outputs and kind not in stopped]

    def sign_up(self):
        """Wait for the failover. Then create a database by URL, and use it."""
        self.wait_for_writes()
        name = f"new-{secrets.token_hex(4)}"
        self.lan.run(*_PROGRAM, "sign_up", _URL_PREFIX, name, environment=self._url_environment)
        say(f"created {name}")

    def start_gunicorn(self, worker_class, port):
        """Serve web_application.py, which trusts the proxy's certificate by raylite's own variable."""
        environment = {
            "RAYLITE_URL": f"{_URL_PREFIX}web-{worker_class}",
            "RAYLITE_TOKEN": self._url_environment["RAYLITE_TOKEN"],
            "RAYLITE_CA_FILE": str(proxy.certificate(self.lan)),
        }
        options = f"--preload --workers 2 --worker-class {worker_class} --bind 127.0.0.1:{port} --timeout 120"
        command = ["gunicorn", *options.split(), "--pythonpath", Path(__file__).parent, "web_application"]
        return self.lan.spawn(f"gunicorn-{worker_class}", command, environment)

    def use_libsql(self):
        name = f"libsql-{secrets.token_hex(4)}"
        self.lan.run(*_PROGRAM, "use_libsql", _URL_PREFIX, name, environment=self._url_environment)
        say("libSQL's drivers work")

    def write_with_curl(self):
        """Insert one row into each database, as a client that never retries. Return how many rows each then has."""
        token, table = self._url_environment["RAYLITE_TOKEN"], f"curl_{secrets.token_hex(4)}"
        sql = f"CREATE TABLE IF NOT EXISTS {table} (n); INSERT INTO {table} VALUES (1); SELECT n FROM {table}"
        options = "-H", f"Authorization: Bearer {token}", "--json", json.dumps({"sql": sql})

        def write(name):
            body = proxy.curl(
                self.lan, f"{proxy.URL}/client/v4/accounts/a/d1/database/{name}/query", *options
            )
            return body and len(json.loads(body)["result"][-1]["results"])

        return programs.for_each_database(write)

    def status_of_query(self, gateway, database, seconds):
        """Query one gateway as the proxy does. Return the HTTP status, or 0 if there is none in time."""
        _, status = self.lan.run(
            "curl", "-so", "/dev/null", "-w", "%{http_code}", "--max-time", str(seconds),
            "-H", f"Authorization: Bearer {self._url_environment['RAYLITE_TOKEN']}", "-H", "X-Raylite-Repeat: 1",
            "--json", '{"sql": "SELECT 1"}', f"http://{gateway}:8787/client/v4/accounts/a/d1/database/{database}/query",
            check=False,
        )  # fmt: skip
        return int(status)

    def is_ready(self, name):
        return proxy.curl(self.lan, f"http://{name}:8787/ready") is not None

    def environment(self, name):
        return read_environment((self.machines[name].folder / "raylite.env").read_text())

    def raylite(self, *arguments, check=True):
        return self.head.run(*self.command, *arguments, environment=self.environment("head"), check=check)

    def status(self):
        status, output = self.raylite("status", "--json", check=False)
        return (json.loads(output) if output.startswith("{") else {}) | {"exit": status}

    def system_id(self):
        return json.loads(proxy.curl(self.lan, f"{proxy.URL}/system"))["result"]["id"]

    def busiest_worker(self):
        """Return the worker with the most primaries and replicas. The registry counts as five."""
        status = self.status()
        weights = {one["actor"]: one["databases"] for one in status["actors"] if one["role"] == "host"}
        weights["registry"] = 5
        actors = {one["address"]: one["actors"] for one in status["nodes"]["held"]}
        name = max(
            WORKERS, key=lambda name: sum(weights.get(one, 1) for one in actors.get(ADDRESS[name], ()))
        )
        say(f"{name} runs {', '.join(actors[ADDRESS[name]])}")
        return self.machines[name]

    def machines_running(self, *actors):
        held = self.status()["nodes"]["held"]
        addresses = {one["address"] for one in held if {*actors} & {*one["actors"]}}
        return [one for one in self.machines.values() if one.address in addresses]

    def events(self, *kinds):
        return history.read_events(path for kind in kinds or self._outputs for path in self._outputs[kind])

    def wait_for_services(self):
        wait_until(
            lambda: self.head.services["raylite-up.service"].has_succeeded,
            DEADLINE_SECONDS,
            what="raylite-up",
        )
        say("raylite-up.service has succeeded")

    def wait_for_writes(self, count=1):
        """Wait until every database has acknowledged `count` new writes of each client."""
        start = time.monotonic()
        for kind in self._running_clients:
            while True:
                written = [one.database for one in self.events(kind) if one.began > start and not one.error]
                if not (silent := [name for name in DATABASES if written.count(name) < count]):
                    break
                assert time.monotonic() < start + DEADLINE_SECONDS, f"no {kind} writes to {silent}"
                time.sleep(1)
        say("every database takes writes")

    def wait_until_healed(self):
        """Wait until every storage node has a gateway, and any two of them may be lost."""
        self.wait_for_services()
        deadline = time.monotonic() + DEADLINE_SECONDS
        for name in STORAGE:
            while not self.is_ready(name):
                assert time.monotonic() < deadline, f"{name} has no gateway"
                time.sleep(1)
        while (status := self.status())["exit"] != 0 or status["tolerated_nodes"] < 2:
            assert time.monotonic() < deadline, self._describe_health()
            time.sleep(3)
        say("the system has healed")

    def _describe_health(self):
        free = ", ".join(
            f"{name} {shutil.disk_usage(self.machines[name].data).free >> 20}" for name in STORAGE
        )
        return f"{self.raylite('status', check=False)[1]}\nfree MiB: {free}"

    @contextmanager
    def step(self, name, *, may_fail=False):
        """Run a block, and wait for writes. Then report the pauses, and check every write since the first start."""
        say(f"--- {name}")
        start = time.monotonic()
        try:
            yield
            self.wait_for_writes()
        finally:
            end = time.monotonic()
            seconds = {
                kind: round(history.longest_pause(self.events(kind), start, end), 1)
                for kind in self._running_clients
            }
            failures = [one for one in self.events() if one.error and one.time > start]
            self.pauses.append(f"{name}: {seconds} s, {len(failures)} failed queries")
            say(self.pauses[-1])
        events = self.events()
        _, stored = self.lan.run(*_PROGRAM, "dump", _URL_PREFIX, environment=self._url_environment)
        wrong = history.violations(events, json.loads(stored))
        assert not wrong, wrong[:10]
        say(f"checked {sum(one.step == 'write' for one in events)} writes")
        assert may_fail or not failures, failures[:10]
