"""Faults that leave a node's follower responding, or its processes running. Each lasts for a `with` block."""

from contextlib import contextmanager
from unittest import mock

import apsw
from tests.simulation.system.loop import running

from raylite.actors.sqlite.engine import Engine
from raylite.actors.storage.disk_probe import DiskProbe
from raylite.protocol.hosting import HOST_ACTOR_NAME_PREFIX


@contextmanager
def hung_disk(system, node):
    """Block a node's followers, write connections and disk probes. The event loop of its host keeps running."""
    run, probe, is_hung = Engine._run_query, DiskProbe._write_one_byte, True

    def block():
        while is_hung and running.get().node == node:
            system.loop.park(0.25)

    def run_late(engine, query):
        if not engine._is_read_only:
            block()
        return run(engine, query)

    def probe_late(disk):
        block()
        return probe(disk)

    followers = [system.actors[name].process for name, there in system.journals.items() if there.name == node]
    for one in followers:
        one.starve()
    with (
        mock.patch.object(Engine, "_run_query", run_late),
        mock.patch.object(DiskProbe, "_write_one_byte", probe_late),
    ):
        yield
    is_hung = False
    for one in followers:
        one.resume()


def failing_reads(node):
    """Fail each statement on a node with SQLITE_IOERR_READ. Appends to its journal still succeed."""
    run = Engine._run_query

    def fail(engine, query):
        if running.get().node != node:
            return run(engine, query)
        error = apsw.IOError("disk I/O error")
        error.extendedresult = apsw.SQLITE_IOERR_READ
        raise error

    return mock.patch.object(Engine, "_run_query", fail)


@contextmanager
def dying_hosts(system, node):
    """Kill a node's hosts now, and whenever one starts there, as a node without memory would."""

    def kill(actor):
        if actor.node.name == node and actor.name.startswith(HOST_ACTOR_NAME_PREFIX):
            system.kill(actor.name)

    for actor in [*system.actors.values()]:
        kill(actor)
    system.on_start.append(kill)
    yield
    system.on_start.remove(kill)


@contextmanager
def stalled_bucket(system, nodes):
    """Let these nodes' requests to the bucket run into the store's timeout."""
    system.bucket.stalled_from.update(nodes)
    yield
    system.bucket.stalled_from.difference_update(nodes)


@contextmanager
def damaged_archive(system, database_id):
    """Overwrite the end of each of a database's objects in the bucket."""
    objects = system.bucket.objects
    intact = {name: one for name, one in objects.items() if database_id in name}
    assert intact, "the database has uploaded nothing"
    objects.update({name: (data[:-9] + bytes(9), at) for name, (data, at) in intact.items()})
    yield
    objects.update({name: one for name, one in intact.items() if name in objects})
