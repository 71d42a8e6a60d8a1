"""Builds the shipped Dockerfile, and follows docs/operations/containers.md, on machines without a route out."""

import json
import os
import re
import shutil
import subprocess
import tempfile
from contextlib import ExitStack
from pathlib import Path

import pytest
from tests.deployments import containers_page, debian
from tests.deployments.compose import IMAGE, ROLES, ComposeDeployment
from tests.deployments.containers_page import command
from tests.deployments.podman import WITHOUT_CGROUPS, Podman
from tests.operations import history
from tests.operations.conftest import new_machines
from tests.operations.deployment import DEADLINE_SECONDS, say
from tests.operations.machines import STORAGE, Machine
from tests.operations.units import PRODUCTION, read_environment
from tests.support.waiting import wait_until

pytestmark = pytest.mark.timeout(1800)
PROGRAMS = "podman", "buildah", "crun", "catatonit", "debootstrap", "micromamba", "iptables"
URL = "http://127.0.0.1:8787"


@pytest.fixture(scope="module")
def builder(tmp_path_factory):
    """The Podman of a machine that has built the image in a clone."""
    if os.geteuid() != 0 or not all(map(shutil.which, PROGRAMS)):
        pytest.fail(f"needs root and {', '.join(PROGRAMS)}")
    with ExitStack() as cleanup:
        root = Path(tempfile.mkdtemp(prefix="ct", dir="/tmp"))
        cleanup.callback(shutil.rmtree, root)
        engine = Podman(Machine("lan", root, tmp_path_factory.mktemp("builder"), None, cleanup))
        engine.boot()
        assert engine.run("ip route show default") == ""
        engine.install_compose()
        engine.build_base_images()
        debian.copy_repository(engine.directory)
        engine.run(f"{command('podman build')} --pull=never {WITHOUT_CGROUPS}")
        engine.run(f"podman tag raylite {IMAGE}")
        say("built the image")
        yield engine


@pytest.fixture
def podman(builder):
    yield builder
    builder.run("podman rm --all --force --time 0; podman volume rm --all")


def query(podman, token, sql):
    """Return the status of a query, and its rows."""
    body = json.dumps({"sql": sql})
    output = podman.run(
        f'curl -sm 60 -w "\n%{{http_code}}" -H "Authorization: Bearer {token}" --json "$BODY" '
        f"{URL}/client/v4/accounts/a/d1/database/shop/query",
        BODY=body,
    )
    response, _, status = output.rpartition("\n")
    return int(status), json.loads(response)["result"][0]["results"] if status == "200" else None


def wait_until_serving(podman):
    """Return the container's log."""

    def is_ready():
        assert podman.inspect("raylite")["State"]["Running"], podman.logs("raylite")
        return podman.run_with_status(f"curl -sfm 10 {URL}/ready", check=False)[0] == 0

    wait_until(is_ready, DEADLINE_SECONDS, what="the container")
    return podman.run(f"{command('podman logs')} 2>&1")


def start(podman):
    podman.run(command("podman run -d"))
    return wait_until_serving(podman)


def create_shop(podman):
    podman.run("; ".join(map(command, ("export RAYLITE_TOKEN", "raylite create", "raylite execute"))))


def stored_token(podman, log):
    token = podman.run("podman exec raylite cat token").strip()
    assert token not in log
    return token


def test_data_and_token_survive_a_new_container(podman):
    token = stored_token(podman, start(podman))
    create_shop(podman)
    assert podman.run("podman exec raylite cat /proc/1/comm") == "raylite\n"
    assert podman.run("podman exec raylite id -u") == "1000\n"
    assert query(podman, "wrong", "SELECT 1") == (403, None)
    # A read token's query runs in a child of process 1.
    created = podman.run(f"raylite token create reader --scope read --json --url {URL}", RAYLITE_TOKEN=token)
    reader = json.loads(created)["token"]
    for count, (stop, status) in enumerate([(command("podman stop"), 0), ("podman kill raylite", 137)], 1):
        assert query(podman, token, "INSERT INTO orders VALUES ('tea')") == (200, [])
        podman.run(stop)
        assert podman.run("podman wait raylite") == f"{status}\n"
        assert "Traceback" not in podman.logs("raylite")
        podman.run(command("podman rm"))
        assert token not in start(podman)
        for one in token, reader:
            assert query(podman, one, "SELECT count(*) AS n FROM orders") == (200, [{"n": count}])


def test_deleting_the_token_file_replaces_the_token(podman):
    old = stored_token(podman, start(podman))
    create_shop(podman)
    podman.run("podman exec raylite rm token; podman restart raylite")
    new = stored_token(podman, wait_until_serving(podman))
    assert [query(podman, one, "SELECT 1")[0] for one in (old, new)] == [403, 200]


def test_second_container_cannot_use_the_volume(podman):
    token = stored_token(podman, start(podman))
    create_shop(podman)
    status, output = podman.run_with_status(
        "podman run -v raylite:/var/lib/raylite raylite 2>&1", check=False
    )
    say(output)
    assert status in (1, 3)
    assert "Traceback" not in output
    assert query(podman, token, "INSERT INTO orders VALUES ('tea')") == (200, [])


def test_directory_of_the_host_must_belong_to_the_images_user(podman):
    run = command("podman run -d").replace("-v raylite:", "-v ./host:")
    podman.run(f"mkdir host; {run}")
    assert podman.run("podman wait raylite") in ("1\n", "3\n")
    say(log := podman.logs("raylite"))
    assert "Permission denied" in log
    assert "Traceback" not in log
    podman.run(f"podman rm raylite; chown 1000 host; {run}")
    assert (
        stored_token(podman, wait_until_serving(podman))
        == (podman.directory / "host/token").read_text().strip()
    )


def test_docker_compose_reads_the_same_settings(tmp_path):
    """`config` uses no engine."""
    install = f"micromamba create --yes --quiet --prefix {tmp_path}/compose --override-channels --channel conda-forge"
    subprocess.run([*install.split(), "docker-compose"], check=True, timeout=600)
    config = [tmp_path / "compose/bin/docker-compose", "--profile=*", "config", "--format=json"]
    found = json.loads(subprocess.check_output(config, cwd=PRODUCTION, env={"HOME": tmp_path}, timeout=60))
    assert found["services"].keys() == {*ROLES.values()}
    assert found["services"]["worker"]["environment"] == read_environment(
        (PRODUCTION / "raylite.env").read_text()
    )


@pytest.fixture(scope="module")
def cluster(builder, tmp_path_factory):
    with new_machines(tmp_path_factory.mktemp("logs")) as machines:
        deployment = ComposeDeployment(machines, builder)
        try:
            deployment.start()
            yield deployment
        finally:
            deployment.keep_logs()


def test_replacing_a_worker_or_the_head_fails_no_query(cluster):
    for name in cluster.busiest_worker().name, "head":
        with cluster.step(f"replace the container of {name}"):
            cluster.down(name)
            cluster.wait_for_writes()
            cluster.up(name)
            cluster.wait_until_healed()


def test_container_returns_after_a_power_loss(cluster):
    machine = cluster.busiest_worker()
    with cluster.step(f"cut the power of {machine.name}"):
        machine.cut_power()
        cluster.boot(machine.name)
        cluster.wait_until_healed()


def test_writes_survive_replacing_every_container(cluster):
    system = cluster.system_id()
    with cluster.step("replace every container", may_fail=True):
        cluster.down(*ROLES)
        cluster.up(*reversed(ROLES))
        cluster.wait_until_healed()
    assert cluster.system_id() == system


def test_backup_restores_into_new_volumes(cluster):
    cluster.stop_url_client()
    cluster.on_head("raylite backup")
    for name in STORAGE:
        engine = cluster.engines[name]
        engine.run("podman rm --all --force --time 0; podman volume rm raylite_state")
        engine.run("sed -i s,bucket/prefix,bucket/restored, raylite.env")
    cluster.create_volumes()
    cluster.on_head("touch hold")
    cluster.up(*STORAGE)

    def active_nodes():
        status = cluster.engines["head"].run(command("ray status"), check=False)
        return sum(map(int, re.findall(r"(?m)^ (\d+) node_", status.partition("Pending:")[0])))

    wait_until(lambda: active_nodes() == len(STORAGE), DEADLINE_SECONDS, what="five nodes")
    for part in "raylite restore", "raylite down", "rm hold":
        cluster.on_head(part)
    cluster.wait_until_healed()
    assert history.violations(cluster.events(), cluster.dump()) == []


def test_every_command_of_the_page_has_run(request):
    selected = {one.name for one in request.session.items}
    if request.session.testsfailed or any(
        one.startswith("test_") and one not in selected for one in globals()
    ):
        pytest.skip("needs all tests of this file")
    assert {*containers_page.COMMANDS} - containers_page.used == set()
