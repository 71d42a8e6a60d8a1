"""The restarter, against a fake of Ray's actor table and key-value store."""

from __future__ import annotations

import asyncio
from unittest import mock

import pytest

from raylite.actors.cluster import launch, ray_actors, restarter
from raylite.actors.cluster.restarter import ActorStartRecipe, Restarter
from raylite.protocol.restarts import RestartCause


class FakeRay:
    """A handle is the actor's id."""

    def __init__(self):
        self.store, self.names, self.deaths, self.created, self.reports = {}, {}, {}, [], []
        self.kv_get, self.kv_put, self.death_reason, self.actor_id = (
            self.store.get,
            self.store.__setitem__,
            self.deaths.get,
            str,
        )
        self.before_create, self.now = lambda: None, 0.0

    def kv_keys(self, prefix):
        return [key for key in self.store if key.startswith(prefix)]

    def kv_delete(self, key):
        return self.store.pop(key, None) is not None

    def create_actor(self, recipe):
        self.before_create()
        if recipe.options["name"] in self.names:
            return None
        self.created.append(recipe)
        self.names[recipe.options["name"]] = str(len(self.created))
        return str(len(self.created))

    def watch_actor(self, name):
        return self.names.get(name)

    def is_known_alive(self, handle):
        return handle not in self.deaths

    def is_known_dead(self, handle):
        return handle in self.deaths

    def kill_actor(self, handle):
        self.die(next(name for name, one in self.names.items() if one == handle), "RAY_KILL")

    def die(self, name, reason):
        self.deaths[self.names.pop(name)] = reason, "Ray's message"

    def restarter(self):
        made = Restarter(lambda name, cause, _: self.reports.append((name, cause)), self)
        made.refresh_watched_actors()
        return made


SHOP = ActorStartRecipe(dict, {"name": "primary:shop"}, ("argument",))


@pytest.fixture
def ray(monkeypatch):
    made = FakeRay()
    monkeypatch.setattr(restarter.machine, "boottime", lambda: made.now)
    restarter.start_restartable_actor(SHOP, made)
    return made


@pytest.mark.parametrize(
    ("reason", "cause"),
    [
        ("NODE_OUT_OF_MEMORY", RestartCause.MEMORY),
        ("SYSTEM_ERROR", RestartCause.CRASH),
        ("NODE_DIED", RestartCause.NODE_LOST),
    ],
)
def test_failed_actor_is_restarted_each_time_with_the_cause(ray, reason, cause):
    watching = ray.restarter()
    for _ in range(2):
        ray.now += restarter.UPTIME_TO_RESET_BACKOFF_SECONDS
        ray.die("primary:shop", reason)
        watching.restart_dead_actors()
        assert "primary:shop" in ray.names
        watching.refresh_watched_actors()
    assert ray.created == [SHOP, *[SHOP._replace(failure=cause)] * 2]
    assert (ray.reports, len(ray.store)) == ([("primary:shop", cause)] * 2, 1)


@pytest.mark.parametrize(
    "reason",
    ["RAY_KILL", "INTENDED_USER_EXIT", "actor_unschedulable_context", "creation_task_failure_context"],
)
def test_actor_that_was_ended_or_cannot_start_stays_dead(ray, reason):
    watching = ray.restarter()
    ray.die("primary:shop", reason)
    watching.restart_dead_actors()
    assert (ray.names, ray.store, ray.reports) == ({}, {}, [])


def test_actor_that_keeps_failing_at_its_start_is_restarted_ever_later(ray, monkeypatch):
    monkeypatch.setattr(restarter.machine.current_machine, "random", lambda: 1.0)
    watching = ray.restarter()

    def delay(lifetime):
        ray.now += lifetime
        ray.die("primary:shop", "SYSTEM_ERROR")
        died = ray.now
        watching.restart_dead_actors()
        while "primary:shop" not in ray.names:
            assert restarter.is_restartable("primary:shop", ray)
            ray.now += 0.25
            watching.refresh_watched_actors()
        watching.refresh_watched_actors()
        return ray.now - died

    assert [delay(1) for _ in range(9)] == [0, 0.5, 1, 2, 4, 8, 16, 30, 30]
    assert delay(restarter.UPTIME_TO_RESET_BACKOFF_SECONDS) == 0


def test_new_restarter_restarts_what_died_before_it(ray):
    ray.die("primary:shop", "NODE_OUT_OF_MEMORY")
    ray.restarter()
    assert ("primary:shop" in ray.names, ray.reports) == (True, [("primary:shop", RestartCause.MEMORY)])


def test_actor_that_another_process_started_first_is_only_reported(ray):
    ray.die("primary:shop", "SYSTEM_ERROR")
    other = restarter.start_restartable_actor(SHOP, ray)
    ray.restarter()
    assert (ray.names, len(ray.store), len(ray.reports)) == ({"primary:shop": other}, 1, 1)


def test_cancel_keeps_only_that_dead_actor_from_returning(ray):
    restarter.start_restartable_actor(SHOP._replace(options={"name": "primary:shop2"}), ray)
    for name in ("primary:shop", "primary:shop2"):
        ray.die(name, "SYSTEM_ERROR")
    restarter.cancel_restart("primary:shop", ray)
    ray.restarter()
    assert [*ray.names] == ["primary:shop2"]


def test_cancel_during_a_restart_ends_the_successor(ray):
    ray.die("primary:shop", "SYSTEM_ERROR")
    ray.before_create = lambda: restarter.cancel_restart("primary:shop", ray)
    ray.restarter().refresh_watched_actors()
    assert (ray.names, ray.store, ray.reports) == ({}, {}, [])


def test_broken_recipe_does_not_hold_up_the_others(ray):
    restarter.start_restartable_actor(SHOP._replace(options={"name": "primary:shop2"}), ray)
    ray.store[b"recipe/primary:shop/1"] = b"not a pickle"
    for name in ("primary:shop", "primary:shop2"):
        ray.die(name, "SYSTEM_ERROR")
    ray.restarter()
    assert ([*ray.names], len(ray.store)) == (["primary:shop2"], 1)


def test_new_registry_sees_an_actor_that_awaits_its_restart(ray, monkeypatch):
    """Otherwise the primary of a database that was deleted just before would return, and nothing would stop it."""
    monkeypatch.setattr(restarter.RayRestarterBackend, "kv_keys", staticmethod(ray.kv_keys))
    monkeypatch.setattr(ray_actors, "list_actor_names", lambda _: [])
    ray.die("primary:shop", "NODE_DIED")
    assert asyncio.run(launch.RayCluster(None, None).process_names()) == ["primary:shop"]


def test_each_start_chooses_its_environment_and_reuses_the_class(monkeypatch):
    class Service:
        pass

    fake, environments = mock.Mock(), [{"runtime_env": {"working_dir": "empty"}}, {}]
    monkeypatch.setattr(restarter, "ray", fake)
    monkeypatch.setattr(
        restarter.job_environment, "runtime_env_actor_options", mock.Mock(side_effect=environments)
    )
    for _ in environments:
        restarter.RAY_RESTARTER_BACKEND.create_actor(SHOP._replace(actor_class=Service))
    fake.remote.assert_called_once_with(Service)
    used = [call.kwargs for call in fake.remote.return_value.options.call_args_list]
    assert used == [one | SHOP.options for one in environments]


def test_ray_restarts_only_the_routing_actor(monkeypatch):
    fake = FakeRay()
    monkeypatch.setattr(
        restarter.RayRestarterBackend, "create_actor", lambda _, recipe: fake.create_actor(recipe)
    )
    monkeypatch.setattr(restarter.RayRestarterBackend, "kv_put", staticmethod(fake.kv_put))
    monkeypatch.setattr(restarter.RayRestarterBackend, "actor_id", str)
    monkeypatch.setattr(ray_actors, "find_actor_handle", fake.watch_actor)
    for name in ("routing", "follower:0", "follower:0"):
        ray_actors.NamedActorSpec(FakeRay, name, {}).get_or_start()
    assert [one.options["max_restarts"] for one in fake.created] == [-1, 0]
    assert [*fake.store] == [b"recipe/follower:0/2"]
