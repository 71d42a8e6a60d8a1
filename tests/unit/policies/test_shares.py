import random

import pytest

from raylite.policies.shares import Meter, Pool
from raylite.protocol.errors import LimitExceeded, Overloaded


def fill(pool, client, evict=None, amount=1):
    """Take holds until the pool refuses, and return them."""
    holds = []
    with pytest.raises(Overloaded, match="this client has used up its share of things"):  # noqa: PT012
        for _ in range(pool.capacity + 1):
            holds.append(pool.take(client, amount))
            holds[-1].evict = evict
    return holds


def test_a_client_holds_as_much_as_it_leaves_free():
    pool = Pool("things", 64, "things")
    assert [len(fill(pool, client)) for client in "abc"] == [32, 16, 8]
    with pool.take("d"):
        assert pool.used == 57
    assert pool.used == 56


def test_a_hold_that_can_never_fit_is_not_told_to_try_again():
    pool = Pool("things", 100, "things")
    hold = pool.take("a", 30)
    with pytest.raises(Overloaded):
        pool.take("a", 30)
    with pytest.raises(LimitExceeded):
        hold.grow(21)
    assert pool.used == 30


def test_any_number_of_greedy_clients_leave_room_if_their_holds_can_be_evicted():
    pool = Pool("things", 64, "things")
    holds = {client: fill(pool, client, lambda force: force) for client in "abcdefghijklmno"}
    held = [sum(one.amount for one in own) for own in holds.values()]
    assert max(held) - min(held) <= 2
    assert pool.take("newcomer").amount == 1


def test_a_client_at_its_share_loses_its_own_oldest_spare_hold_and_no_smaller_clients():
    pool = Pool("things", 9, "things")
    small, own = pool.take("small"), [pool.take("large") for _ in range(4)]
    for one in (small, *own):
        one.evict = lambda force: True
    own[0].add(0)
    pool.take("large")
    assert [one.amount for one in (small, *own)] == [1, 1, 0, 1, 1]


def test_spare_holds_are_evicted_before_others():
    pool = Pool("things", 4, "things")
    needed, spare = pool.take("a"), pool.take("a")
    needed.evict, spare.evict = (lambda force: force), (lambda force: True)
    for client in "bcd":
        pool.take(client)
    assert (needed.amount, spare.amount) == (1, 0)


def test_counts_stay_exact_under_random_use():
    rng, pool, holds = random.Random(1), Pool("things", 500, "things"), []
    for _ in range(5000):
        try:
            if rng.random() < 0.5 or not holds:
                holds.append(pool.take(rng.choice("abcde"), rng.randrange(40)))
                holds[-1].evict = rng.choice([None, lambda force: force, lambda force: True])
            elif rng.random() < 0.5:
                holds.pop(rng.randrange(len(holds))).release()
            else:
                rng.choice(holds).add(-rng.randrange(50))
        except Overloaded:
            pass
        assert pool.used == sum(one.amount for one in holds) <= pool.capacity
    for one in holds:
        one.release()
    assert (pool.used, pool._used_by_client, pool._evictable_by_client) == (0, {}, {})


def test_a_meter_allows_a_burst_and_then_its_rate():
    meter, allowed = Meter(0.9), []
    for step in range(1000):
        if not meter.wait_seconds(now := 1023.9 + step / 100):
            meter.spend(now, 0.1)
            allowed.append(step)
    assert allowed[:10] == list(range(10))
    assert 10 + 90 <= len(allowed) <= 10 + 101


def test_a_meter_says_when_to_come_again():
    meter = Meter(0.0)
    meter.spend(0.0, 10.0)
    assert (meter.wait_seconds(0.5), meter.wait_seconds(10.0)) == (9.5, 0.0)
