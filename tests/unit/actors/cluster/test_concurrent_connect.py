"""Threads that connect at the same moment decode the system's plan without crashing the interpreter."""

import subprocess
import sys

import pytest

PROGRAM = """
import os, sys, threading
import msgspec
from raylite.actors.cluster import nodes
from raylite.protocol.system import RegistryStartArguments

plan = msgspec.msgpack.encode(dict.fromkeys(RegistryStartArguments.__struct_fields__))
nodes.ray_private.kv_get = lambda key: plan if key == nodes._REGISTRY_START_ARGS_GCS_KEY else None
nodes.compatibility.check_cluster_version = lambda version: None
sys.setswitchinterval(1e-6)

def recall(barrier):
    barrier.wait()
    for _ in range(50):
        try:
            nodes.load_registry_start_args()
        except msgspec.ValidationError:  # the decoder has run, which is all that matters here
            pass

statuses = set()
for _ in range(40):  # only a process's first decode can race
    if not (child := os.fork()):
        barrier = threading.Barrier(6)
        threads = [threading.Thread(target=recall, args=(barrier,)) for _ in range(6)]
        for thread in threads:
            thread.start()
        for thread in threads:
            thread.join()
        os._exit(0)
    statuses.add(os.waitpid(child, 0)[1])
print(statuses)
"""


@pytest.mark.slow
def test_first_decode_of_the_plan_is_thread_safe():
    done = subprocess.run(
        [sys.executable, "-c", PROGRAM], capture_output=True, text=True, timeout=100, check=True
    )
    assert done.stdout.strip() == "{0}", done.stderr
