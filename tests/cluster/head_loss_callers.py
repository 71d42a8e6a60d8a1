"""A program on a worker node that queries databases without pause, and appends each outcome to a file.

Arguments: Ray's address, the worker's temporary directory, the output file, a file whose appearance starts the `late`
caller, and a port for a gateway.
"""

from __future__ import annotations

import itertools
import json
import sys
import threading
import time
import urllib.error
import urllib.request
from pathlib import Path

import ray

import raylite
from raylite.actors.cluster.gateways import GatewayOptions
from raylite.gateway import gateway
from raylite.router.background import background

INSERT = "INSERT INTO t VALUES (?, ?)"
_lock = threading.Lock()


def record(output, **outcome):
    with _lock:
        print(json.dumps({"time": time.time(), **outcome}), file=output, flush=True)


def repeat(output, caller, query):
    for n in itertools.count():
        try:
            query(caller, n)
        except (raylite.Error, OSError) as error:
            record(output, caller=caller, n=n, outcome=type(error).__name__, text=str(error))
        else:
            record(output, caller=caller, n=n, outcome="ok")
        time.sleep(0.1)


def writer(database):
    return lambda caller, n: database.prepare(INSERT).bind(caller, n).run()


def reader(database):
    return lambda *_: database.with_session().prepare("SELECT count(*) FROM t").raw()


def http_writer(url):
    opener = urllib.request.build_opener(urllib.request.ProxyHandler({}))

    def write(caller, n):
        body = json.dumps({"sql": INSERT, "params": [caller, n]}).encode()
        with opener.open(urllib.request.Request(url, body, {"Content-Type": "application/json"}), timeout=60):
            pass

    return write


def late_writer(trigger):
    """Connect to a database that this process has never used, once the file exists."""
    connected = []

    def write(caller, n):
        connected[:] = connected or [raylite.connect("late")]
        writer(connected[0])(caller, n)

    while not trigger.exists():
        time.sleep(0.1)
    return write


def main(address, temp_dir, path, trigger, port):
    ray.init(address, _temp_dir=temp_dir, log_to_driver=False)
    (url,) = background.run(
        gateway.ensure_gateways_running(
            GatewayOptions("127.0.0.1", int(port), "", allows_unauthenticated=True)
        )
    )
    url += "/client/v4/accounts/raylite/d1/database/dedicated/query"
    dedicated, hosted = raylite.connect("dedicated"), raylite.connect("hosted")
    callers = {
        "dedicated": lambda: writer(dedicated),
        "hosted": lambda: writer(hosted),
        "session": lambda: reader(dedicated),
        "http": lambda: http_writer(url),
        "late": lambda: late_writer(Path(trigger)),
    }
    with open(path, "a") as output:
        for caller, make in callers.items():
            threading.Thread(target=lambda c=caller, m=make: repeat(output, c, m()), daemon=True).start()
        threading.Event().wait()


if __name__ == "__main__":
    main(*sys.argv[1:])
