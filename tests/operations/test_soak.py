"""100 changing tenants on five nodes in three regions, through an outage of the bucket, a lost region and backups.

RAYLITE_SOAK_MINUTES scales the schedule. In a short run, memory has too little time to level off.
"""

import json
import os
import shutil
import signal
import sys
import time
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager

import pytest
from tests.operations import history, proxy
from tests.operations.conftest import new_machines
from tests.operations.deployment import DEADLINE_SECONDS, Deployment, say
from tests.operations.machines import ADDRESS, STORAGE
from tests.operations.regions import LANS, NODES
from tests.operations.soak import resources, tenants
from tests.support.marker_search import files_with
from tests.support.waiting import wait_until

MINUTE = 60 * float(os.environ.get("RAYLITE_SOAK_MINUTES", "45")) / 45
"""A minute of the schedule, in seconds."""
SLOTS = {"enam": 34, "weur": 33, "apac": 33}
LIFETIME_SECONDS = 300
"""The mean time from a tenant's creation to its erasure."""
LOST = "enam"
"""The region that loses power. It has Ray's head."""
BACKUP = "s3://other-bucket/raylite"
AFTERMATH_SECONDS = 90
"""For how long after a fault's end a call may still fail. Uploads back off for up to a minute."""
PROGRAM = sys.executable, "-P", tenants.__file__


class Soak:
    def __init__(self, machines, folder):
        # With the default, idempotency keys would need two hours to level off.
        self.cluster = Deployment(machines, "--set max_query_seconds=120")
        self.machines, self.nodes, self.folder = machines, [machines[one] for one in STORAGE], folder
        self.clients, self.faults, self.samples = [], [], []

    def start(self):
        """Start the system. The bucket is on SeaweedFS, because moto lists many objects too slowly."""
        (objects := self.machines["lan"].folder / "objects").mkdir()
        self.cluster.start_proxy_and_bucket([
            "weed", "server", f"-dir={objects}", "-ip=127.0.0.1", "-master.telemetry=false", "-volume.max=64",
            "-master.telemetry.url=http://127.0.0.1:1", "-master.volumeSizeLimitMB=1024", "-s3", "-s3.port=9000",
            f"-s3.ip.bind={ADDRESS['lan']}", "-s3.port.iceberg=0",
        ])  # fmt: skip
        self.cluster.boot(*STORAGE)
        self.cluster.wait_until_healed()
        created = json.loads(self.cluster.raylite("token", "create", "app", "--scope", "admin", "--json")[1])
        self.environment = {
            "RAYLITE_TOKEN": created["token"],
            "RAYLITE_CA_FILE": str(proxy.certificate(self.cluster.lan)),
        }

    def start_clients(self):
        """The lost region's client goes through nginx. The others use a gateway in their region."""
        for region, slots in SLOTS.items():
            if not (machine := self.machines[LANS[region]]).is_on:
                machine.boot()
            url = proxy.URL if region == LOST else f"http://{NODES[region][0]}:8787"
            arguments = f"{url}/db/", region, str(slots), str(LIFETIME_SECONDS), self.folder / "stop"
            self.clients.append(machine.spawn("client", [*PROGRAM, "churn", *arguments], self.environment))
        self.began = time.monotonic()

    def stop_clients(self):
        (self.folder / "stop").touch()
        for client in self.clients:
            assert client.wait(tenants.RETRY_SECONDS) == 0, client.error_output.read_text()

    def events(self):
        return history.read_events(one.output for one in self.clients)

    def wait_for_minute(self, minute):
        """Wait, and take one sample for each minute that has passed."""
        while len(self.samples) < minute:
            time.sleep(max(0, self.began + (len(self.samples) + 1) * MINUTE - time.monotonic()))
            self.samples.append(resources.sample(self.nodes))
            (self.folder / "samples.json").write_text(json.dumps(self.samples))
            for client in self.clients:
                assert client.poll() is None, client.error_output.read_text()

    def run_until(self, minute, action):
        """Take samples until a minute, while `action` runs. Return its result."""
        with ThreadPoolExecutor(1) as pool:
            result = pool.submit(action)
            self.wait_for_minute(minute)
        return result.result()

    @contextmanager
    def fault(self, name):
        say(f"--- {name}")
        began = time.monotonic()
        yield
        self.faults.append((began, time.monotonic() + AFTERMATH_SECONDS))
        written = {
            one.database
            for one in self.events()
            if one.step == "write" and not one.error and one.began > began
        }
        kept = {f"{region}-{slot}-0" for region, slots in SLOTS.items() for slot in range(0, slots, 3)}
        assert not kept - written, "these tenants took no write during the fault"

    def raylite(self, node, *arguments, check=True):
        environment = self.cluster.environment(node)
        return self.machines[node].run("raylite", *arguments, environment=environment, check=check)

    def back_up(self):
        """Take a backup on a node that stays. Return when it began and ended."""
        began = time.monotonic()
        self.raylite("w2", "backup", BACKUP, "--retention", "90")
        say(f"a backup took {time.monotonic() - began:.0f} s")
        return began, time.monotonic()

    def stored(self):
        _, output = self.cluster.lan.run(
            *PROGRAM, "dump_all", f"{proxy.URL}/db/", environment=self.environment
        )
        found = json.loads(output)
        assert len({*map(tenants.identity, found)}) == len(found), "a tenant has two names"
        return {tenants.identity(name): rows for name, rows in found.items()}

    def files_with(self, marker):
        return files_with(marker, *(one.data for one in self.nodes))

    def lose_everything_and_restore(self):
        """Restore the backup onto five empty machines, with new cold storage."""
        for node in self.nodes:
            node.cut_power()
        for node in self.nodes:
            node.erase_disk()
            shutil.rmtree(node.folder / "gcs", ignore_errors=True)
            settings = node.folder / "raylite.env"
            settings.write_text(settings.read_text().replace("s3://bucket/prefix", "s3://bucket/restored"))
        self.cluster.head.boot()
        self.cluster.head.start_service("raylite-head.service")
        self.cluster.boot(*STORAGE[1:])
        count = "import ray; ray.init('auto'); print(sum(one['Alive'] for one in ray.nodes()), 'nodes')"
        command, environment = (sys.executable, "-P", "-c", count), self.cluster.environment("head")
        wait_until(
            lambda: "5 nodes" in self.cluster.head.run(*command, environment=environment, check=False)[1],
            DEADLINE_SECONDS,
            what="five nodes",
        )
        say("restoring the backup")
        self.raylite("head", "restore", BACKUP, "--cold", "s3://bucket/restored")
        self.raylite("head", "down")  # the next start applies UP_OPTIONS
        self.cluster.head.start_service("raylite-up.service")
        self.cluster.wait_until_healed()


def report(events):
    for (step, error), count in sorted(Counter((one.step, one.error[:150]) for one in events).items()):
        longest = max(one.time - one.began for one in events if (one.step, one.error[:150]) == (step, error))
        say(f"{count:6} x {step}, at most {longest:.1f} s {error}")


@pytest.mark.timeout(75 * 60)
def test_soak(tmp_path_factory):
    with new_machines(logs := tmp_path_factory.mktemp("logs"), in_regions=True) as machines:
        soak = Soak(machines, logs)
        cluster = soak.cluster
        soak.start()
        soak.start_clients()
        soak.wait_for_minute(3)
        soak.run_until(6, soak.back_up)

        with soak.fault("the bucket hangs"):
            cluster.bucket.signal_inside(signal.SIGSTOP)
            soak.wait_for_minute(9)
            cluster.bucket.signal_inside(signal.SIGCONT)
        soak.run_until(12, soak.back_up)

        with soak.fault(f"{LOST} loses power"):
            for name in NODES[LOST]:
                machines[name].unplug()
            for name in NODES[LOST]:
                machines[name].kill()
            soak.wait_for_minute(16)
            cluster.boot(*NODES[LOST])
        soak.run_until(22, cluster.wait_until_healed)

        for minute in 24, 33:
            soak.wait_for_minute(minute)
            soak.run_until(minute + 3, soak.back_up)
        soak.wait_for_minute(42)
        last_backup = soak.run_until(45, soak.back_up)
        say(f"the nodes hold:\n{resources.table(soak.samples, 5)}")
        assert soak.files_with(tenants.DOOMED)
        soak.stop_clients()
        report(events := soak.events())

        stored = {one.database: one.stored for one in events if one.stored}
        assert not history.violations(events, stored)[:10]
        kept = stored.keys() - {one.database for one in events if one.step == "erase"}
        assert soak.stored() == {one: stored[one] for one in kept}
        wait_until(
            lambda: json.loads(cluster.raylite("list", "--deleted", "--json")[1]) == [],
            DEADLINE_SECONDS,
            what="the erasures",
        )
        assert not soak.files_with(tenants.DOOMED)
        cluster.wait_until_healed()

        soak.lose_everything_and_restore()
        restored = soak.stored()
        assert not history.backup_violations(events, restored, *last_backup)[:10]
        say(f"restored {len(restored)} tenants, with {sum(one['total'] for one in restored.values())} rows")

    failures = [one for one in events if one.error]
    unexcused = [one for one in failures if not any(a < one.time and one.began < b for a, b in soak.faults)]
    growth = resources.growth(soak.samples[25:35], soak.samples[35:], STORAGE)
    stolen = [round(resources.median([one], "stolen_cpu_%")) for one in soak.samples]
    assert not growth + unexcused[:10], f"a hypervisor took these percentages of each minute's CPU: {stolen}"
