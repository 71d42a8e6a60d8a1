"""The forked workers of a node that raylite starts, and the option that turns its dashboard off."""

import subprocess
import sys

import pytest

from raylite.actors.cluster import ray_private

PROGRAM = """
import multiprocessing, os, random, sys

import psutil
import ray
import raylite

raylite.init(data_dir=sys.argv[1], regions=["enam"], dashboard=False)
shop = raylite.connect("shop", create=True)
shop.exec("CREATE TABLE t (n)")


def running(script):
    found = []
    for process in psutil.Process().children(recursive=True):
        try:
            found += [process] * any(part.endswith(script) for part in process.cmdline()[:4])
        except psutil.NoSuchProcess:
            pass
    return found


@ray.remote(num_cpus=0)
class Probe:
    def process(self):
        return os.getppid(), os.environ.get("PROBE"), int(open("/proc/self/oom_score_adj").read())

    def draws(self):
        import apsw, numpy
        from raylite.actors.sqlite.internal_sql import BEGIN_SQL
        from raylite.router.query.request import query_id_counter

        return (
            random.random(), numpy.random.random(), ray.NodeID.from_random().hex(), BEGIN_SQL, next(query_id_counter),
            bytes(multiprocessing.current_process().authkey), apsw.randomness(8),
        )


assert not running("dashboard.py")
server = min(running("fork_server.py"), key=psutil.Process.create_time)
probes = [Probe.remote() for _ in range(3)]
assert {ray.get(one.process.remote())[0] for one in probes} == {server.pid}
for drawn in zip(*ray.get([one.draws.remote() for one in probes])):
    assert len(set(drawn)) == 3, drawn

special = Probe.options(runtime_env={"env_vars": {"PROBE": "set"}}).remote()
parent, variable, score = ray.get(special.process.remote())
assert (parent != server.pid, variable) == (True, "set")
assert ray.get(probes[0].process.remote())[2] == score

workers = server.children()
if sys.argv[2] == "kill":
    server.kill()
    later = [Probe.remote() for _ in range(4)]  # more than there can be idle workers
    assert parent in {ray.get(one.process.remote())[0] for one in later}
    assert ray.get(probes[0].process.remote())
shop.exec("INSERT INTO t VALUES (1)")
raylite.shutdown()
_, alive = psutil.wait_procs([server, *workers], 30)
assert all(one.status() == psutil.STATUS_ZOMBIE for one in alive), alive
"""


@pytest.mark.skipif(sys.platform != "linux", reason="only Linux has the fork server")
@pytest.mark.skipif(not ray_private.has_worker_entry_point(), reason="the fork server needs Ray 2.61")
@pytest.mark.parametrize("server", ["keep", "kill"])
def test_forked_workers_share_no_random_state_and_end_with_the_node(tmp_path, server):
    ran = subprocess.run(
        [sys.executable, "-c", PROGRAM, tmp_path, server],
        capture_output=True,
        text=True,
        timeout=300,
        check=False,
    )
    assert ran.returncode == 0, ran.stderr[-4000:]
