"""gunicorn's workers query through nginx with TLS, while nginx reloads and gateways are lost."""

import re
import secrets
import threading
from collections import Counter
from concurrent.futures import ThreadPoolExecutor

from tests.operations import proxy
from tests.operations.deployment import DEADLINE_SECONDS, say
from tests.operations.machines import WORKERS
from tests.support.waiting import wait_until

PORTS = {"sync": 8001, "gevent": 8002}


def test_no_query_fails_in_a_reload_of_nginx_or_the_loss_of_a_gateway(cluster):
    lan, is_over, responses = cluster.lan, threading.Event(), {kind: [] for kind in PORTS}

    def visit(kind):
        return proxy.curl(lan, f"http://127.0.0.1:{PORTS[kind]}/{secrets.token_hex(8)}", "-m", "90")

    def keep_visiting(kind):
        while not is_over.wait(0.1):
            responses[kind].append(visit(kind))

    def wait_for_visits():
        before = {kind: len(found) for kind, found in responses.items()}
        wait_until(
            lambda: all(responses[kind][at:].count("1 websocket") > 30 for kind, at in before.items()),
            DEADLINE_SECONDS,
            what="queries on WebSockets",
        )

    def worker_with_most_connections():
        peers = Counter(re.findall(r"([\d.]+):8787", lan.run("ss", "-tnH", "state", "established")[1]))
        say(f"nginx's connections: {dict(peers)}")
        return max((cluster.machines[name] for name in alive), key=lambda one: peers[one.address])

    for kind, port in PORTS.items():
        cluster.start_gunicorn(kind, port)
    wait_until(lambda: all(map(visit, PORTS)), DEADLINE_SECONDS, what="gunicorn")
    cluster.wait_until_healed()
    alive = {*WORKERS}
    with ThreadPoolExecutor(6) as pool:
        visitors = [pool.submit(keep_visiting, kind) for kind in [*PORTS] * 3]
        try:
            wait_for_visits()
            with cluster.step("nginx reloads"):
                lan.run("nginx", "-e", "stderr", "-c", lan.folder / "nginx.conf", "-s", "reload")
                wait_for_visits()
            for what, lose in (("loses power", "cut_power"), ("is killed", "kill")):
                with cluster.step(f"a gateway's machine {what}"):
                    getattr(worker := worker_with_most_connections(), lose)()
                    alive.remove(worker.name)
                    cluster.wait_for_writes()
                    wait_for_visits()
        finally:
            is_over.set()
    assert [one.result() for one in visitors] == [None] * 6
    for kind, found in responses.items():
        say(f"{kind}: {Counter(found)}")
        assert {*found} <= {"1 websocket", "1 http"}
