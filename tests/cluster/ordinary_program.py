"""A Ray program for `test_ray_programs.py`. The argument says whether it calls raylite, and when."""

import os
import sys
import time

import numpy as np
import psutil
import ray
import ray.data

USE = sys.argv[1]


def use_raylite():
    import raylite

    for name in "shop", "blog":
        database = raylite.connect(name, create=True)
        database.exec("CREATE TABLE IF NOT EXISTS t (n); INSERT INTO t VALUES (1)")
    return database


@ray.remote
def total(array):
    print("the task has", array.nbytes, "bytes")
    return int(array.sum())


@ray.remote(num_cpus=0)
class Counter:
    def add(self, n):
        print("the actor adds", n, file=sys.stderr)
        return n + 1


if USE == "before-init":
    use_raylite()
context = ray.init()
if USE != "never":
    database = use_raylite()
    primary = ray.get_actor("primary:blog", namespace="raylite")
    psutil.Process(ray.get(primary.__ray_call__.remote(lambda _: os.getpid()))).kill()
    del primary
    database.execute("INSERT INTO t VALUES (2)")

print("dashboard:", bool(context.dashboard_url))
print("own node:", any(one.name() == "raylet" for one in psutil.Process().children()))
print("large store:", ray.cluster_resources()["object_store_memory"] > 600e6)
print("sum:", ray.get(total.remote(ray.put(np.ones(500_000_000, np.uint8)))))
counter = Counter.remote()
print("count:", ray.get(counter.add.remote(1)))
ray.data.DataContext.get_current().enable_progress_bars = False
print("rows:", len(ray.data.range(1000).filter(lambda row: row["id"] % 2).take_all()))
time.sleep(1)  # Ray forwards output with a delay
