"""What goes wrong in a simulated system, one thing after the other, and its end."""

from __future__ import annotations

import asyncio
import contextvars
from collections import Counter
from collections.abc import Callable
from functools import partial
from random import Random

from tests.simulation.system.system import System

from raylite.protocol.errors import NotAllowed, Unreachable
from raylite.protocol.hosting import HOST_ACTOR_NAME_PREFIX
from raylite.protocol.system import REGISTRY_ACTOR_NAME, ROUTING_ACTOR_NAME, follower_actor_name

HARMLESS = (
    "follower killed", "follower stopped", "replica killed", "registry killed", "routing killed", "bucket away",
    "bucket refuses", "bucket slow",
)  # fmt: skip
"""No query fails for these, one after the other, unless its database is asleep."""
WAKING = ("registry killed", "bucket away", "bucket refuses", "bucket slow")
"""The registry wakes it, and its primary may start where the database has no files."""
OF_HOSTS = ("guest crashed", "host killed", "host stopped")
DRAINS = 0.3
"""The share of runs with harmful faults in which nodes are also drained."""
REORDERS = 0.3
"""The share of runs with harmful faults, and with faults of the bucket, in which it also reorders requests."""
DISKS = 2
"""At most so many followers lose what they have: more than two of five may lose acknowledged writes."""


class Faults:
    """Those of one run. happened: how often each did; one that finds nobody to befall does not."""

    def __init__(self, system: System, chance: Random) -> None:
        self.happened: Counter[str] = Counter()
        self.damaged_databases: set[str] = set()
        """Names and ids."""
        self._system, self._chance = system, chance
        self._disks: set[str] = set()
        self._drains: asyncio.Task[None] | None = None
        self._moments: dict[str, Callable[[str], bool]] = {
            "change of members cut": self._changes,
            "founding missed": self._lacks_members,
        }
        self._kinds: dict[str, Callable[[], bool]] = {
            "follower killed": lambda: self._kill("follower:"),
            "primary killed": lambda: self._kill("primary:"),
            "guest crashed": self._crash_guest,
            "host killed": lambda: self._kill(HOST_ACTOR_NAME_PREFIX),
            "host stopped": lambda: self._pause(HOST_ACTOR_NAME_PREFIX),
            "replica killed": lambda: self._kill("replica:"),
            "registry killed": lambda: self._kill(REGISTRY_ACTOR_NAME),
            "routing killed": lambda: self._kill(ROUTING_ACTOR_NAME),
            "process stopped": self._pause,
            "follower stopped": lambda: self._pause("follower:"),
            "power lost": self._power,
            "node cut off": lambda: self._cut(both=True),
            "one-way cut": lambda: self._cut(both=False),
            "connections reset": self._reset,
            "slow threads": self._slow,
            "slow disk": self._slow_disk,
            "full disk": self._fill,
            "disk lost": self._lose_disk,
            "journal damaged": self._damage,
            "copy damaged": self._damage_copy,
            "clock stepped": self._step,
            "bucket away": lambda: self._bucket(Unreachable("the bucket", "it is away")),
            "bucket slow": self._slow_bucket,
            "bucket refuses": lambda: self._bucket(
                NotAllowed("Reading the bucket", "Renew the credentials.")
            ),
        }

    @property
    def kinds(self) -> list[str]:
        """All kinds that a system without hosts can have."""
        return [kind for kind in (*self._kinds, *self._moments) if kind not in OF_HOSTS]

    async def run(self, kinds: list[str], times: int) -> None:
        """So many faults of these kinds, some of them at the same time; and one in each of the bad moments."""
        for kind in kinds:
            if kind in self._moments:
                self._later(self._chance.uniform(0, 6), partial(self._await, kind))
        draining = Random(f"drains {self._system.seed}")
        if not {*kinds} <= {*HARMLESS} and draining.random() < DRAINS:
            self._drains = self._system.driver("drainer", "enam").start(self._drain_nodes(draining))
        reordering = Random(f"reordering {self._system.seed}")
        has_bucket_faults = any(kind.startswith("bucket") for kind in kinds)
        if has_bucket_faults and not {*kinds} <= {*HARMLESS} and reordering.random() < REORDERS:
            self._system.bucket.reordering = reordering
            self.happened["bucket reorders"] += 1
        others = [kind for kind in kinds if kind in self._kinds] or ["follower killed"]
        for _ in range(times):
            await asyncio.sleep(self._chance.uniform(0.05, 2.5))
            kind = self._chance.choice(others)
            if self._kinds[kind]():
                self.happened[kind] += 1

    def end(self) -> None:
        """Everything is whole again."""
        system = self._system
        if self._drains is not None:
            self._drains.cancel()
        system.drains.clear()
        system.network.heal()
        system.bucket.error, system.bucket.seconds, system.bucket.reordering = None, 0.02, None
        for node in system.nodes.values():
            if not node.up:
                system.power_on(node.name)
            node.slow, node.wall_us = 0.0, 0
        for disk in system.disks.values():
            disk.capacity, disk.sync_seconds = 1 << 40, 0.003
        for actor in system.actors.values():
            if actor.process is not None and actor.process.alive:
                actor.process.resume()

    async def _drain_nodes(self, chance: Random) -> None:
        """Drain one or two nodes at a time, and undo each drain at any stage."""
        system = self._system
        for _ in range(3):
            await asyncio.sleep(chance.uniform(0, 3))
            used = [actor.node.name for actor in system.actors.values()]
            system.drains.update(dict.fromkeys(chance.sample(used, chance.choice((1, 1, 2))), False))
            self._note(f"draining {', '.join(system.drains)}")
            self.happened["node drained"] += 1
            await asyncio.sleep(chance.uniform(0.5, 15))
            system.drains.clear()

    def _later(self, seconds: float, work: Callable[[], object]) -> None:
        self._system.loop.call_later(seconds, work, context=contextvars.Context())

    def _node(self, prefix: str = "") -> str:
        """Any node; half the time one that has such an actor."""
        actors = [self._system.find(name)[0] for name in self._names(prefix)] if prefix else []
        if actors and self._chance.random() < 0.5:
            return self._chance.choice(actors).node.name
        return self._chance.choice(list(self._system.nodes))

    def _names(self, prefix: str) -> list[str]:
        """Return the actors and guests whose names start with the prefix."""
        return [name for name in {**self._system.actors, **self._system.guests} if name.startswith(prefix)]

    def _crash_guest(self) -> bool:
        guests = [name for name, (actor, _) in self._system.guests.items() if not actor.process.paused]
        if guests:
            self._system.crash_guest(self._chance.choice(guests))
        return bool(guests)

    def _some(self, prefix: str) -> str | None:
        names = self._names(prefix)
        return self._chance.choice(names) if names else None

    def _note(self, what: str) -> None:
        self._system.note(what)

    def _kill(self, prefix: str) -> bool:
        name = self._some(prefix)
        if name is not None:
            self._note(f"{name} killed")
            self._system.kill(name)
        return name is not None

    def _await(self, kind: str, tries: int = 4000) -> None:
        """Kills an actor in a moment that is short, if one comes soon."""
        for name in [one for one in self._names("") if self._moments[kind](one)]:
            self._note(f"{name} killed: {kind}")
            self._system.kill(name)
            self.happened[kind] += 1
            return
        if tries:
            self._later(0.002, partial(self._await, kind, tries - 1))

    def _changes(self, actor: str) -> bool:
        """Whether it is a primary whose followers change."""
        service = self._system.service(actor) if actor.startswith("primary:") else None
        replicator = service.replicator if service else None
        return bool(replicator and replicator.state_machine.members.incoming)

    def _lacks_members(self, actor: str) -> bool:
        """Whether it is a follower that does not know yet who the others are."""
        service = self._system.actors[actor].service if actor.startswith("follower:") else None
        logs = service._log_store._logs.values() if service and service._log_store else ()
        return any(one.log_index.members is None and not one.is_database_deleted for one in logs)

    def _pause(self, prefix: str = "") -> bool:
        name = self._some(prefix)
        process = self._system.find(name)[0].process if name else None
        if process is None or not process.alive:
            return False
        self._note(f"{name} stopped")
        process.pause()
        self._later(self._chance.uniform(0.2, 6), process.resume)
        return True

    def _power(self) -> bool:
        node = self._node()
        if not self._system.nodes[node].up:
            return False
        self._note(f"power lost on {node}")
        self._system.power_off(node)
        self._later(self._chance.uniform(0.5, 6), lambda: self._system.power_on(node))
        return True

    def _cut(self, *, both: bool) -> bool:
        node, network = self._node(), self._system.network
        self._note(f"{node} cut off{'' if both else ', one way'}")
        for side in (
            (network.mute, network.deaf) if both else (self._chance.choice((network.mute, network.deaf)),)
        ):
            side.add(node)
        self._later(self._chance.uniform(0.3, 8), network.heal)
        return True

    def _reset(self) -> bool:
        name = self._some("")
        process = self._system.find(name)[0].process if name else None
        if process is None or not process.alive:
            return False
        self._note(f"connections of {name} reset")
        self._system.network.reset(process)
        return True

    def _slow(self) -> bool:
        node = self._system.nodes[self._node("primary:")]
        self._note(f"threads of {node.name} are slow")
        node.slow = self._chance.uniform(0.05, 0.5)
        self._later(self._chance.uniform(1, 6), lambda: setattr(node, "slow", 0.0))
        return True

    def _slow_disk(self) -> bool:
        disk = self._system.disks[self._node()]
        disk.sync_seconds = self._chance.uniform(0.05, 2)
        self._later(self._chance.uniform(1, 6), lambda: setattr(disk, "sync_seconds", 0.003))
        return True

    def _fill(self) -> bool:
        node = self._node()
        disk = self._system.disks[node]
        self._note(f"disk of {node} full")
        disk.capacity = 0
        self._later(self._chance.uniform(0.5, 8), lambda: setattr(disk, "capacity", 1 << 40))
        return True

    def _loses(self, node: str) -> bool:
        """Whether this node's follower may lose something: it, or one too few others have."""
        if node not in self._disks and len(self._disks) >= DISKS:
            return False
        self._disks.add(node)
        return True

    def _lose_disk(self) -> bool:
        node = self._node()
        if not self._loses(node):
            return False
        self._note(f"disk of {node} lost")
        self._system.lose_disk(node)
        return True

    def _damage(self) -> bool:
        """A byte that was written some time ago changes; the follower finds it when it starts."""
        node = self._node()
        disk = self._system.disks[node]
        if not self._loses(node):
            return False
        self._note(f"journal of {node} damaged")
        self._system.kill(follower_actor_name(int(node.rpartition("-")[2])))
        disk.damage(self._chance)
        return True

    def _damage_copy(self) -> bool:
        """A primary or replica dies, and finds pages of its file damaged when it comes back."""
        name = self._some(self._chance.choice(("primary:", "replica:")))
        service = self._system.service(name) if name else None
        if name is None or service is None:
            return False
        self._note(f"{name} killed, its copy damaged")
        self.damaged_databases |= {service.config.database, service.config.database_id}
        self._system.kill(name)
        for file in sorted(service.data_subdirectory(service.config.directory).glob("generation-*/database")):
            size = file.stat().st_size
            with file.open("r+b") as pages:
                for at in range(4096, size, 4096):
                    pages.seek(at)
                    pages.write(b"\xa5" * 64)
        return True

    def _step(self) -> bool:
        """One clock is wrong at a time: followers tell a reign the time, and it believes the middle one."""
        for other in self._system.nodes.values():
            other.wall_us = 0
        node = self._system.nodes[self._node("primary:")]
        node.wall_us = int(self._chance.choice((-1, 1)) * self._chance.uniform(1, 7200) * 1e6)
        self._note(f"clock of {node.name} is wrong by {node.wall_us / 1e6:.0f} s")
        return True

    def _slow_bucket(self) -> bool:
        bucket, seconds = self._system.bucket, self._chance.uniform(0.5, 20)
        self._note(f"the bucket takes up to {seconds:.1f} s")
        bucket.seconds = seconds
        self._later(self._chance.uniform(5, 20), lambda: setattr(bucket, "seconds", 0.02))
        return True

    def _bucket(self, error: Unreachable | NotAllowed) -> bool:
        self._note(str(error))
        self._system.bucket.error = error
        self._later(self._chance.uniform(0.5, 10), lambda: setattr(self._system.bucket, "error", None))
        return True
