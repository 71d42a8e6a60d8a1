"""Five nodes lose machines, disks and power under load, and nobody repairs anything.

Each step fails if a write is lost or applied twice, if a session reads stale data, or if a database takes no more
writes. Unless the step says `may_fail`, no query may fail either.
"""

import signal
import time

from tests.operations.deployment import DEADLINE_SECONDS
from tests.operations.machines import STORAGE, WORKERS
from tests.support.waiting import wait_until


def bring_back(cluster, step, *machines):
    with cluster.step(step):
        cluster.boot(*(one.name for one in machines))
        cluster.wait_until_healed()


def test_registry_and_standby_are_lost_together(cluster):
    cluster.wait_until_healed()
    wait_until(lambda: cluster.machines_running("standby"), DEADLINE_SECONDS, what="the standby")
    workers = cluster.machines_running("registry", "standby")
    assert len({*workers} - {cluster.head}) == 2
    with cluster.step("the workers of the registry and the standby are killed", may_fail=True):
        for machine in workers:
            machine.kill()
        cluster.sign_up()
    bring_back(cluster, "both workers return", *workers)


def test_head_reboot(cluster):
    with cluster.step("the head shuts down"):
        cluster.head.shut_down()
    bring_back(cluster, "the head returns", cluster.head)


def test_power_loss(cluster):
    system_id = cluster.system_id()
    nodes = [cluster.machines[name] for name in (*STORAGE, "app")]
    with cluster.step("all nodes lose power, and three return", may_fail=True):
        for machine in nodes:
            machine.unplug()
        for machine in nodes:
            machine.kill()
        # A worker and the application precede the head, and the head precedes the quorum.
        cluster.boot("w1", "app")
        cluster.start_direct_client()
        time.sleep(5)
        cluster.boot("head")
        time.sleep(15)
        cluster.boot("w2")
        cluster.wait_for_services()
    bring_back(cluster, "the last two nodes return", cluster.machines["w3"], cluster.machines["w4"])
    assert cluster.system_id() == system_id
    assert not (cluster.machines["app"].data / "system.json").exists()


def test_majority_reboots_beside_the_head(cluster):
    supervising = cluster.machines_running("registry", "standby", "routing")
    workers = sorted(map(cluster.machines.get, WORKERS), key=lambda one: one not in supervising)[:3]
    with cluster.step("three workers lose power and return", may_fail=True):
        for machine in workers:
            machine.cut_power()
        cluster.boot(*(one.name for one in workers))
        cluster.wait_until_healed()


def test_silent_worker_is_removed(cluster):
    def is_listed():
        time.sleep(5)
        return worker.address in {one["address"] for one in cluster.status()["nodes"]["held"]}

    worker = cluster.busiest_worker()
    with cluster.step("a worker loses power and stays off"):
        worker.cut_power()
        cluster.sign_up()
        wait_until(lambda: not is_listed(), DEADLINE_SECONDS, what="Ray's verdict")
    bring_back(cluster, "the removed worker returns", worker)


def test_lost_worker(cluster):
    worker = cluster.busiest_worker()
    with cluster.step("a worker is killed"):
        worker.kill()
    bring_back(cluster, "the killed worker returns", worker)


def test_lost_worker_on_a_busy_computer(cluster):
    worker = cluster.busiest_worker()
    spinners = [cluster.lan.spawn("spin", ["sh", "-c", "while :; do :; done"]) for _ in range(8)]
    with cluster.step("a worker is killed beside eight spinning processes"):
        cluster.wait_for_writes(3)
        worker.kill()
        cluster.wait_for_writes(3)
        for one in spinners:
            one.signal_inside(signal.SIGKILL)
    bring_back(cluster, "that worker returns", worker)


def test_empty_disk(cluster):
    worker = cluster.busiest_worker()
    with cluster.step("a worker loses power"):
        worker.cut_power()
        cluster.sign_up()
    worker.erase_disk()
    bring_back(cluster, "the worker returns with an empty disk", worker)


def test_sigterm(cluster):
    def followers():
        return {one["actor"] for one in cluster.status()["actors"] if one["role"] == "follower"}

    worker, before = cluster.busiest_worker(), followers()
    with cluster.step("a worker shuts down"):
        worker.shut_down()
    bring_back(cluster, "the stopped worker returns", worker)
    assert followers() >= before  # a spare may have started, if the node took a minute to return


def test_drain(cluster):
    worker = cluster.busiest_worker()
    with cluster.step("a worker is drained and removed"):
        cluster.raylite("drain", worker.address)
        worker.shut_down()
    worker.erase_disk()
    bring_back(cluster, "a new worker joins", worker)


def test_headless_failover(cluster):
    worker = cluster.busiest_worker()
    with cluster.step("the head loses power"):
        cluster.head.cut_power()
        cluster.wait_for_writes(5)
    with cluster.step("a worker loses power without the head"):
        worker.cut_power()
        cluster.sign_up()
    bring_back(cluster, "the head and the worker return", cluster.head, worker)


def test_full_disk(cluster):
    worker = cluster.busiest_worker()
    with cluster.step("a worker's disk is full", may_fail=True):
        for _ in range(10):  # files have room to spare, and raylite frees some
            worker.fill_disk()
            cluster.wait_for_writes()
        cluster.sign_up()
    with cluster.step("the disk has space again"):
        worker.free_disk()
        cluster.wait_until_healed()


def test_hanging_bucket(cluster):
    worker = cluster.busiest_worker()
    with cluster.step("a worker is killed while the bucket hangs"):
        cluster.bucket.signal_inside(signal.SIGSTOP)
        cluster.wait_for_writes(3)
        worker.kill()
    cluster.bucket.signal_inside(signal.SIGCONT)
    bring_back(cluster, "the bucket and the worker return", worker)
    cluster.raylite("verify", "tenant-0")
