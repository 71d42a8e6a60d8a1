"""A primary opens from the file of a replica on its node."""

import asyncio
import os

import msgspec
import pytest
from tests.simulation.system.assigned_hosts import HOST, hosted
from tests.simulation.system.helpers import until

from raylite.actors.host.host import Host
from raylite.actors.replica.replica import Replica
from raylite.actors.storage.directory import DatabaseDirectory
from raylite.protocol import limits
from raylite.protocol.query import IDEMPOTENCY_KEY_BYTES, Answer, Mode, Query, Statement
from raylite.protocol.system import ReplicaConfig, primary_or_replica_directory
from raylite.runtime.stream.codec import decode_wire_message, encode_wire_message

pytestmark = pytest.mark.slow

NEXT = "unlisted:2"


class Failover:
    """Moves the primary of "shop" to the node of its replica. The followers have compacted the first write."""

    def __init__(self, world):
        self.world, self.system = world, world.system
        self.database_id = world.configs["shop"].database_id
        self.directory = primary_or_replica_directory(self.database_id, "replica-weur")
        self.path = self.system.directory / "node-4" / self.directory

    async def prepare(self, *, own_file=False):
        system, node = self.system, self.system.nodes["node-4"]
        limits.WAL_CHECKPOINT_BYTES = limits.WAL_PAUSE_BYTES = 4 << 20
        settings = system.settings_on(node)
        system.begin(NEXT, lambda _, around: Host(NEXT, "weur", settings, around, 1 << 20), node)
        if own_file:
            await self.world.close("shop")
            await self.world.open("shop", NEXT)
            await self.world.close("shop", NEXT)
            await self.world.open("shop")
        config = ReplicaConfig(self.database_id, "shop", "weur", self.directory)

        endpoint = await self.world.call(HOST, "call_guest", "primary:shop", "endpoint")

        async def locate(_):
            return endpoint

        def make(_, around):
            around.actor_client.endpoint = locate
            return Replica(config, settings, around)

        # The registry would stop a replica of a database that it does not know.
        system.begin("copy", make, node)
        await until(lambda: system.service("copy") and system.service("copy").position)
        self.since = (await self.world.rows("shop")).bookmark
        await self.write(1, HOST)
        await self.compact()
        await self.write(2, HOST)
        self.inode = self.file("replica-weur").stat().st_ino
        return self

    async def compact(self):
        position = self.world.primary("shop").position
        await until(lambda: all(self.world.log(n, "shop").base_position == position for n in range(5)))

    def file(self, role):
        (file,) = self.path.parent.glob(f"{role}/generation-*/database")
        return file

    async def write(self, number, host):
        statement = Statement(f"INSERT INTO t VALUES ({number}) RETURNING n")
        key = number.to_bytes(IDEMPOTENCY_KEY_BYTES)
        query = Query(self.database_id, Mode.RUN, (statement,), self.since, 9.0, key=key, since=self.since)
        answer = decode_wire_message(
            await self.world.call(host, "call_guest", "primary:shop", "ask", encode_wire_message(query))
        )
        assert isinstance(answer, Answer), answer
        assert [tuple(row) for row in answer.results[0].rows] == [(number,)]

    async def finish(self, seconds):
        """Move the primary, repeat both writes and add a third. Return whether it took the replica's file."""
        await self.world.close("shop")
        async with asyncio.timeout(seconds):
            await self.world.open("shop", NEXT)
            for number in (1, 2, 3):
                await self.write(number, NEXT)
        found = await self.world.rows("shop", host=NEXT)
        assert [row[0] for row in found.results[0].rows] == [1, 2, 3]
        assert not self.system.crashes
        return self.file("primary").stat().st_ino == self.inode


@pytest.mark.release(except_first=True)
@pytest.mark.parametrize("own_file", [False, True])
@pytest.mark.parametrize("stops_after", [0, 0.4])
@pytest.mark.parametrize("is_killed", [False, True])
def test_primary_takes_the_file_and_its_keys_while_the_bucket_hangs(own_file, stops_after, is_killed):
    async def use(world):
        failover = await Failover(world).prepare(own_file=own_file)
        world.system.bucket.seconds = 1e6
        moving = asyncio.create_task(failover.finish(1))
        await asyncio.sleep(stops_after)
        if is_killed:
            world.system.end("copy")
        else:
            await world.call("copy", "stop")
        assert await moving

    hosted(use, cold=True)


def test_primary_does_not_wait_for_a_running_replica():
    async def use(world):
        failover = await Failover(world).prepare()
        world.system.bucket.seconds = 0.001
        assert not await failover.finish(0.3)
        assert failover.file("replica-weur").stat().st_ino == failover.inode
        assert sorted(os.listdir(failover.path.parent)) == ["primary", "replica-weur"]

    hosted(use, cold=True)


def test_primary_with_its_own_file_leaves_that_of_a_restarting_replica():
    async def use(world):
        failover = await Failover(world).prepare(own_file=True)
        world.system.end("copy")
        assert not await failover.finish(1)

    hosted(use, cold=True)


@pytest.mark.release(except_first=True)
@pytest.mark.parametrize(
    "fault", ["behind", "diverged", "diverged target", "rebooted", "invalid", "header", "truncated"]
)
def test_unusable_file_is_left_alone(fault):
    async def use(world):
        failover = await Failover(world).prepare()
        world.system.end("copy")
        await asyncio.sleep(0.01)
        file, replace = failover.file("replica-weur"), msgspec.structs.replace
        directory = DatabaseDirectory.create_and_lock(failover.path, 0)
        record = directory.read_file_metadata()
        foreign = replace(world.primary("shop").position, digest=bytes(12))
        match fault:
            case "behind":
                await failover.compact()
            case "diverged":
                directory.write_file_metadata(replace(record, applied_position=foreign))
            case "diverged target":
                directory.write_file_metadata(replace(record, replay_target_position=foreign))
            case "rebooted":
                directory.write_file_metadata(replace(record, boot_id="earlier"))
            case "invalid":
                directory.invalidate_database_file()
            case "header":
                file.write_bytes(b"?" + file.read_bytes()[1:])
            case "truncated":
                os.truncate(file, 4096)
        directory.unlock()
        assert not await failover.finish(1)
        assert file.exists()

    hosted(use, cold=True)
