"""What stays in memory when a hosted primary sleeps."""

import gc
import weakref

import pytest
from tests.support.waiting import wait_until

import raylite
from raylite.actors.host.sleeping import SleepScheduler
from raylite.actors.primary.primary import Primary
from raylite.router.background import background


@pytest.mark.slow
def test_primary_that_has_run_a_transaction_is_freed(monkeypatch):
    guests, add = {}, SleepScheduler.add

    def record(scheduler, guest, **options):
        guests[guest.name] = scheduler, guest
        add(scheduler, guest, **options)

    async def try_sleep():
        scheduler.put_to_sleep(guest)
        return guest not in scheduler.running

    monkeypatch.setattr(SleepScheduler, "add", record)
    with raylite.local(placement="shared"):
        db = raylite.connect("shop", create=True)
        with db.transaction() as transaction:
            transaction.execute("CREATE TABLE t (n)")
        scheduler, guest = guests["primary:shop"]
        primary = weakref.ref(guest.primary_or_replica)
        assert type(primary()) is Primary
        wait_until(lambda: background.run(try_sleep(), 10), what="the primary's sleep")
        wait_until(lambda: gc.collect() >= 0 and primary() is None, 20, what="the primary's release")
