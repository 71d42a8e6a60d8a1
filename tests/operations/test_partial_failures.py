"""Machines that half work. Every database must take writes while the fault lasts, and Ray must restart nowhere."""

import time
from contextlib import contextmanager

import pytest
from tests.operations.machines import STORAGE, WORKERS
from tests.operations.partitions import partition
from tests.support.waiting import wait_until

FILE_SYSTEM = "ext4"
LONGER_THAN_RAY_WAITS = 80
"""By default, Ray's head declares a node dead after about a minute of silence."""


@pytest.fixture(autouse=True)
def no_restarts(cluster):
    def starts():
        return {
            (name, unit): service.starts
            for name, machine in cluster.machines.items()
            for unit, service in machine.services.items()
        }

    before = starts()
    yield
    assert starts() == before


@contextmanager
def enduring(cluster, name, fault, seconds):
    with cluster.step(name):
        with fault:
            end = time.monotonic() + seconds
            cluster.wait_for_writes(3)
            yield
            time.sleep(max(0, end - time.monotonic()))
            cluster.wait_for_writes()
        cluster.wait_until_healed()


def assert_clients_leave(cluster, *names):
    wait_until(
        lambda: [one for one in STORAGE if not cluster.is_ready(one)] == [*names], 30, what="the probes"
    )
    rows = cluster.write_with_curl()
    assert {*rows.values()} == {1}, rows


def test_isolated_worker(cluster):
    worker = cluster.busiest_worker().name
    with enduring(cluster, "a worker is isolated", partition(cluster, [worker]), 20):
        assert_clients_leave(cluster, worker)
        cluster.sign_up()


def test_one_link(cluster):
    worker = cluster.busiest_worker().name
    other = next(one for one in WORKERS if one != worker)
    with enduring(cluster, "two workers cannot reach each other", partition(cluster, [worker], [other]), 40):
        assert {*cluster.write_with_curl().values()} == {1}


def test_lookup_does_not_wait_for_ray_after_the_link_to_the_registry_returns(cluster):
    (registry,) = cluster.machines_running("registry")
    other = next(one for one in WORKERS if one != registry.name)
    with cluster.step("the link to the registry returns"):
        with partition(cluster, [registry.name], [other]):
            time.sleep(40)
        time.sleep(4)  # the gateway's own connections resume sooner than Ray's
        assert cluster.status_of_query(other, "missing", seconds=5) in (404, 421)
        cluster.wait_until_healed()


def test_lossy_worker(cluster):
    loss = cluster.busiest_worker().dropping("numgen random mod 5 == 0")
    with enduring(cluster, "a worker loses a fifth of its packets", loss, 30):
        cluster.sign_up()


def test_read_only_disk(cluster):
    worker = cluster.busiest_worker()
    with enduring(cluster, "a worker's disk is read-only", worker.read_only_disk(), 20):
        cluster.sign_up()
        wait_until(
            lambda: str(worker.data) in str([one["problems"] for one in cluster.status()["actors"]]),
            what="a problem that names the disk",
        )


def test_head_in_the_minority(cluster):
    minority = ["head", cluster.busiest_worker().name]
    with enduring(
        cluster, "the head is in the minority", partition(cluster, minority), LONGER_THAN_RAY_WAITS
    ):
        assert_clients_leave(cluster, *minority)
        cluster.sign_up()


def test_head_cut_off(cluster):
    cut = partition(cluster, ["head"], [*WORKERS, "app", "lan"])
    with enduring(cluster, "the head is cut off", cut, LONGER_THAN_RAY_WAITS):
        cluster.sign_up()
