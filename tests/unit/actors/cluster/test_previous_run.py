"""A start in a Ray cluster whose GCS has outlived its nodes, or whose nodes are still booting."""

from types import SimpleNamespace

import msgspec
import pytest
from click.testing import CliRunner

from raylite.actors.cluster import (
    dead_nodes,
    head_status,
    job_environment,
    nodes,
    previous_run,
    ray_actors,
    ray_private,
    restarter,
    system,
)
from raylite.actors.startup.data_directory import DataDirectory, DirectoryContents, JournalDirectory
from raylite.cli.main import main
from raylite.protocol.errors import Unreachable, UnsupportedVersion
from raylite.protocol.quorum import Member, Members
from raylite.protocol.regions import Regions
from raylite.protocol.system import (
    FollowerLocation,
    Node,
    RegistryStartArguments,
    Settings,
    SystemRecord,
)
from raylite.protocol.versions import DATA_FORMAT_VERSION

RECORD = SystemRecord(DATA_FORMAT_VERSION, "system", "registry", "secret")
MEMBERS = Members(tuple(Member(f"follower:{number}", "first") for number in range(5)))
SETTINGS = Settings("system", "data", b"key", Regions())
EARLIER_RELEASE = {
    b"version": b"raylite 0.2.0 (protocol 2)",
    b"registry-plan": msgspec.msgpack.encode({"sites": [{"node": "old", "other": 1}], "settings": "other"}),
}


class ActorsWouldStart(Exception):
    pass


class Cluster:
    """The GCS records a system on the node `old`, which Ray lists as alive. Each sleep runs an item of `later`."""

    def __init__(self, monkeypatch, path):
        self.path, self.is_listening, self.now = path, False, 0.0
        self.ports, self.disks = {"old": 1, "head": 0}, {}
        self.stored, self.later, self.killed, self.silent = {}, [], [], set()
        clock = SimpleNamespace(monotonic=lambda: self.now, sleep=self._sleep)
        for module, name, value in [
            (ray_private, "kv_get", self.stored.get),
            (ray_private, "kv_put", self.stored.__setitem__),
            (ray_private, "kv_delete", lambda key: self.stored.pop(key, None)),
            (ray_private, "kv_keys", lambda prefix: [key for key in self.stored if key.startswith(prefix)]),
            (ray_private, "cluster_auth_token", str),
            (nodes.ray, "init", lambda *_, **__: pytest.fail("Ray was started")),
            (ray_private, "make_raylet_health_check", lambda _: self._check),
            (nodes, "run_on_head", lambda function, _=0: function()),
            (dead_nodes, "boottime", lambda: self.now),
            (ray_private, "live_raylets", self._raylets),
            (ray_private, "unregister_node", lambda node, _: self.ports.pop(node)),
            (head_status, "leaves_nodes_to_raylite", lambda: False),
            (nodes, "own_node_id", lambda: "head"),
            (nodes, "live_nodes", lambda: [Node(one, "enam") for one in self.ports]),
            (nodes, "scan_data_directories", self._scan),
            (nodes, "run_on_nodes", lambda there, *_, **__: {one.id: [] for one in there}),
            (nodes, "store_system_metadata", lambda there, *_: len(there)),
            (restarter, "restartable_actor_names", lambda _: {"follower:0"}),
            (
                ray_actors,
                "list_actor_names",
                lambda _: ["primary:shop", "the start of the system", "a user's"],
            ),
            (ray_actors, "kill_actor_by_name", self.killed.append),
            (job_environment, "choose_and_store_runtime_env", self._end_start),
            (previous_run, "time", clock),
            (system, "time", clock),
        ]:
            monkeypatch.setattr(module, name, value)
        sites = (FollowerLocation("follower:0", "old", "enam"),)
        nodes.store_registry_start_args(RegistryStartArguments(RECORD, MEMBERS, sites, SETTINGS))

    def _raylets(self):
        return {
            node: ray_private.Raylet(f"host-{port}", port, at)
            for at, (node, port) in enumerate(self.ports.items())
        }

    def _check(self, node, _host, _port):
        if node in self.silent:
            return "silent"
        return "refuses" if node == "old" and not self.is_listening else None

    def _scan(self, there, *_, **__):
        return {one.id: self.disks.get(one.id, DirectoryContents()) for one in there}

    def _sleep(self, seconds):
        self.now += seconds
        if self.later:
            self.later.pop(0)()

    def _end_start(self):
        raise ActorsWouldStart

    def declare_dead(self):
        del self.ports["old"]

    def join_empty(self):
        node = f"new-{len(self.ports)}"
        self.ports[node] = 0
        return node

    def join_with_data(self):
        node = self.join_empty()
        journal = JournalDirectory(len(self.disks), "system", node, node)
        self.disks[node] = DirectoryContents(RECORD, MEMBERS, 5, (journal,))

    def start(self, cold="off", **options):
        """Return the id of the system that starts."""
        directory = DataDirectory(self.path)
        with pytest.raises(ActorsWouldStart):
            system.start_system(directory, (), Regions(), wan=False, cold=cold, **options)
        return directory.read_contents().system_record.system_id

    def check_refused(self, reason, **options):
        before = dict(self.stored)
        with pytest.raises(Unreachable, match=reason):
            self.start(**options)
        assert (self.stored, [*self.path.iterdir()]) == (before, [])


@pytest.fixture
def cluster(monkeypatch, tmp_path):
    return Cluster(monkeypatch, tmp_path)


def test_system_runs_only_while_a_storage_node_responds(cluster):
    assert system.running_system_settings() is None
    cluster.is_listening = True
    assert system.running_system_settings().system_id == "system"


def test_other_release_is_refused_only_while_it_runs(cluster):
    cluster.stored |= EARLIER_RELEASE
    assert nodes.load_registry_start_args() is None
    cluster.is_listening = True
    with pytest.raises(UnsupportedVersion):
        system.running_system_settings()


@pytest.mark.parametrize("release", [{}, EARLIER_RELEASE])
def test_restart_discards_the_state_and_only_its_own_actors(cluster, release):
    cluster.stored |= release | {
        b"routing-policy": b"1",
        b"draining-node:old": b"1",
        b"draining-node:head": b"1",
    }
    cluster.later = [cluster.join_with_data, cluster.declare_dead]
    assert cluster.start() == "system"
    assert cluster.stored.keys() == {b"version", b"draining-node:head"}
    assert cluster.killed == ["routing", "registry", "standby", "follower:0", "primary:shop"]


def test_node_that_only_this_process_cannot_reach_prevents_a_start(cluster):
    cluster.join_with_data()
    cluster.check_refused("still lists")
    assert cluster.killed == []


def test_only_a_recovery_removes_most_storage_nodes(cluster, monkeypatch):
    monkeypatch.setattr(head_status, "leaves_nodes_to_raylite", lambda: True)
    cluster.check_refused("still lists")
    previous_run.wait_until_ended(is_lost=True)
    assert "old" not in cluster.ports


@pytest.fixture
def silent_node(cluster, monkeypatch):
    """A node that does not respond, in a cluster whose head leaves dead nodes to raylite."""
    monkeypatch.setattr(head_status, "leaves_nodes_to_raylite", lambda: True)
    node = cluster.join_empty()
    cluster.silent.add(node)
    cluster.declare_dead()
    return node


def test_restart_neither_removes_nor_awaits_a_node_that_had_no_data(cluster, silent_node):
    cluster.join_with_data()
    assert cluster.start() == "system"
    assert (silent_node in cluster.ports, cluster.now) == (True, 0)


@pytest.mark.parametrize("is_lost", [False, True])
@pytest.mark.parametrize("returns", [False, True])
def test_first_start_and_recovery_give_a_silent_node_two_minutes(cluster, silent_node, is_lost, returns):
    if not is_lost:
        cluster.stored.clear()
    cluster.later = [lambda: returns and cluster.now > 110 and cluster.silent.clear()] * 10_000
    previous_run.wait_until_ended(is_lost=is_lost)
    assert (silent_node in cluster.ports) == returns
    assert cluster.now == pytest.approx(110 if returns else 120, abs=2)


def test_first_start_does_not_await_a_node_that_may_store_nothing(cluster, silent_node, monkeypatch):
    cluster.stored.clear()
    live = [Node("head", "enam"), Node(silent_node, "enam", storage_opt_in_label=False)]
    monkeypatch.setattr(nodes, "live_nodes", lambda: live)
    previous_run.wait_until_ended()
    assert (silent_node in cluster.ports, cluster.now) == (True, 0)


def test_no_second_system_starts_while_the_disks_are_away(cluster):
    cluster.declare_dead()
    cluster.check_refused("no live node has its data")
    previous_run.discard()
    cluster.check_refused("no live node has its data")


def test_recovery_needs_no_journal(cluster):
    recovering = DirectoryContents(msgspec.structs.replace(RECORD, rebuilt=object()))
    previous_run.check_data_was_found([recovering])
    with pytest.raises(Unreachable):
        previous_run.check_data_was_found(
            [msgspec.structs.replace(recovering, first_registry_members=MEMBERS)]
        )


def test_program_on_another_node_does_not_restart_with_default_cold_storage(cluster):
    cluster.declare_dead()
    cluster.join_with_data()
    cluster.check_refused("does not record its options", cold="")
    DataDirectory(cluster.path).set_cold_storage_address("off")
    assert cluster.start(cold="") == "system"


def test_existing_system_waits_for_a_majority(cluster):
    cluster.declare_dead()
    cluster.later = [cluster.join_with_data] * 4
    assert (cluster.start(expected_nodes=5), len(cluster.ports)) == ("system", 3)


@pytest.mark.parametrize("has_data", [False, True])
def test_new_system_waits_for_every_node(cluster, has_data):
    cluster.declare_dead()
    cluster.stored.clear()
    cluster.later = [cluster.join_empty] * 3
    cluster.check_refused("only 4 of the 5", expected_nodes=5)
    cluster.later = [cluster.join_with_data if has_data else cluster.join_empty]
    assert (cluster.start(expected_nodes=5) == "system") == has_data


def test_nodes_option_needs_an_existing_cluster(monkeypatch, tmp_path):
    monkeypatch.delenv("RAY_ADDRESS", raising=False)
    result = CliRunner().invoke(main, ["up", "--nodes", "5", "--data", str(tmp_path)])
    assert "--nodes requires RAY_ADDRESS" in result.output


YEAR = 365 * 86_400.0


@pytest.fixture
def start_on(cluster, monkeypatch, tmp_path):
    """Start from one of three storage nodes with real directories. Return the retention and the setting `functions`."""
    cluster.declare_dead()
    for _ in range(3):
        cluster.join_with_data()
    disks = {node: DataDirectory(tmp_path / str(at)) for at, node in enumerate(cluster.disks)}

    def start(number, absent=None, **options):
        present = {node: one for node, one in disks.items() if one.path.name != str(absent)}

        def scan(*_, **__):
            return {
                node: msgspec.structs.replace(cluster.disks[node], options=one.read_contents().options)
                for node, one in present.items()
            }

        def store(there, _path, record, members, following, _failed, stored):
            for node in there:
                nodes._store_system_metadata_locally(
                    present[node.id].path, record, members, following, stored
                )
            return len(there)

        monkeypatch.setattr(nodes, "node_data_directory", lambda path: path)
        monkeypatch.setattr(nodes, "scan_data_directories", scan)
        monkeypatch.setattr(nodes, "store_system_metadata", store)
        cluster.path = tmp_path / str(number)
        cluster.start(**options)
        found = DataDirectory(cluster.path).read_contents().options
        return found.retention_seconds, found.config.functions

    return start


def test_options_do_not_depend_on_the_node_that_starts(start_on):
    changed = start_on(0, absent=2, retention_seconds=YEAR, overrides={"functions": "off"})
    assert start_on(2, absent=0) == changed == (YEAR, "off")
    start_on(1, absent=0, retention_seconds=YEAR / 2, overrides={"functions": "on"})
    assert start_on(0, absent=1) == (YEAR / 2, "on")


def test_options_of_an_earlier_release_spread_and_replace_a_damaged_copy(start_on, tmp_path):
    for name, text in {
        "0/retention": str(YEAR),
        "0/settings": '{"functions": "off"}',
        "2/settings": "{",
    }.items():
        (tmp_path / name).parent.mkdir(exist_ok=True)
        (tmp_path / f"{name}.json").write_text(text)
    assert start_on(1) == start_on(2, absent=0) == (YEAR, "off")
