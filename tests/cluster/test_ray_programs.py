"""An ordinary Ray program and Ray's commands work as they do without raylite."""

import json
import re
import shutil
from pathlib import Path

import pexpect
import pytest
from tests.support.computer import new_computer

PROGRAM = str(Path(__file__).with_name("ordinary_program.py"))
pytestmark = pytest.mark.timeout(600)


@pytest.fixture
def computer():
    with new_computer() as made:
        yield made


def lines_of(output):
    """Return the distinct lines, without process ids and Ray's informational log lines."""
    lines = re.sub(r"\x1b\[[\d;]*m| pid=\d+(, ip=[\d.]+)?", "", output).splitlines()
    return {
        re.sub(r"[\d.]+", "0", one) if re.match(r"20\d\d-", one) else one
        for one in lines
        if one.strip() and "\tINFO " not in one
    }


def run_driver(computer, use):
    done = computer.run("python", PROGRAM, use)
    return lines_of(done.stdout + done.stderr)


def run_job(computer, use):
    computer.run("ray", "job", "submit", "--submission-id", use, "--", "python", PROGRAM, use)
    logs = computer.run("ray", "job", "logs", use).stdout
    return {one for one in lines_of(logs) if PROGRAM not in one}


def check_same_output(run, *, has_own_node=False):
    plain = run("never")
    assert plain >= {
        "(total) the task has 500000000 bytes", "(Counter) the actor adds 1", "sum: 500000000", "count: 2",
        "rows: 500", "dashboard: True", "large store: True", f"own node: {has_own_node}",
    }  # fmt: skip
    assert not [one for one in plain if "(raylet)" in one]
    for use in "before-init", "after-init":
        assert run(use) == plain, use


def test_same_output_on_an_embedded_node(computer):
    def run(use):
        shutil.rmtree(computer.data, ignore_errors=True)
        return run_driver(computer, use)

    computer.keep_ray_on_loopback()
    computer.run("ray", "get-auth-token", "--generate")
    check_same_output(run, has_own_node=True)


def test_same_output_after_ray_start(computer):
    computer.ray_start()
    check_same_output(lambda use: run_driver(computer, use))


def test_same_output_after_raylite_up_and_as_a_job(computer):
    computer.raylite_up()
    check_same_output(lambda use: run_driver(computer, use))
    check_same_output(lambda use: run_job(computer, use))


@pytest.mark.ci
def test_rays_tools_work_after_raylite_up(computer):
    started = json.loads(computer.raylite_up("--regions", "enam", "--object-store-memory", "200MB"))
    assert computer.run("ray", "get-auth-token").stdout.strip() == started["token"]
    assert "190.73MiB object_store_memory" in computer.run("ray", "status").stdout
    computer.run("raylite", "execute", "shop", "--command", "SELECT 'a secret'")
    assert "primary:shop" in computer.run("ray", "list", "actors").stdout
    jobs = json.loads(computer.run("ray", "list", "jobs", "--format=json").stdout)
    assert {one["entrypoint"] for one in jobs} == {"raylite up", "raylite execute"}

    task = "ray.get(ray.remote(lambda: print('from a task')).remote())"
    done = computer.python(f"import ray, raylite; raylite.connect('shop'); ray.init('auto'); {task}")
    assert (lines_of(done.stdout), done.stderr) == ({"(<lambda>) from a task"}, "")
    other = computer.python("import ray, raylite; ray.init(); raylite.init(data_dir='other')", check=False)
    assert "that `raylite up` started for" in other.stderr
    stranger = computer.python("import ray; ray.init()", check=False, RAY_AUTH_TOKEN="0" * 64)
    assert "AuthenticationError" in stranger.stderr
    second = computer.python("import raylite; raylite.init('local')", check=False)
    assert f'Join that cluster with ray.init("{started["address"]}")' in second.stderr

    computer.run("raylite", "down")
    assert not computer.default_cluster_file.exists()


def test_embedded_start_shows_progress_at_a_terminal(computer):
    program = "import ray, raylite; raylite.init(object_store_memory=10**8); print(ray.cluster_resources())"
    with pexpect.spawn("python", ["-c", program], env=computer.environment, timeout=200) as terminal:
        terminal.expect("Starting a Ray node")
        terminal.expect(r"raylite is running. Ray's dashboard: http://127.0.0.1:\d+")
        terminal.expect("'object_store_memory': 100000000.0")
        terminal.expect(pexpect.EOF)


FLOOD = """
import os, time, ray, raylite
from raylite.runtime.platform import log
raylite.init(regions=["enam"], dashboard=False)

def flood(_):
    for _ in range(200):
        log.write_detail(log.LogEvent("flood", "x" * 2000))

actor = ray.get_actor("follower:0")
for _ in range(15):
    ray.get(actor.__ray_call__.remote(flood))
    time.sleep(0.3)
path = ray.get(actor.__ray_call__.remote(lambda _: ray._private.worker.global_worker.get_err_file_path()))
print(os.path.getsize(path))
"""


def test_actors_log_is_cut_and_still_stays_out_of_the_driver(computer):
    done = computer.python(FLOOD)
    assert 400_000 < int(done.stdout) <= 4 << 20
    assert "flood" not in done.stderr
