"""A new follower counts towards a quorum only once it can take part in a takeover."""

import asyncio

import pytest
from tests.simulation.system.helpers import core_of, elsewhere, insert, rows, until, used
from tests.simulation.system.workload import prepared

from raylite.protocol.quorum import Member
from raylite.protocol.replication.messages import CreateLogRequest


@pytest.mark.slow
def test_takeover_succeeds_with_a_new_follower_that_missed_the_joint_membership():
    async def use(system, driver):
        database = await prepared(driver, "shop")
        await insert(database, 1)
        core, replicator = core_of(system), system.service("primary:shop").replicator
        (name,) = {site.follower for site in system.sites} - {one.follower for one in core.members.current}
        store = system.service(name)._log_store
        joined = await store.receive(CreateLogRequest(core.database_id))
        log = store._logs[core.database_id]
        append = log.receive_append
        log.receive_append = lambda *request: [] if core.members.incoming else append(*request)
        former, *lost = elsewhere(system)[:3]
        for member in lost:
            system.service(member.follower)._log_store._logs[core.database_id].receive = lambda *_: []
        replicator.replace_member(former, Member(name, joined.incarnation))
        await until(lambda: core.members.incoming)
        await asyncio.sleep(0.3)
        system.kill("primary:shop")
        log.receive_append = lambda request, *rest: (
            append(request, *rest) if request.epoch > core.epoch else []
        )
        assert await rows(database) == [1]

    used(use)
