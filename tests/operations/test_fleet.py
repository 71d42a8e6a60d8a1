"""The loss and return of a region with hundreds of awake tenants, none of which has a file in another region."""

import statistics
import time

import pytest
from tests.operations.conftest import new_machines, record_pauses
from tests.operations.deployment import Deployment, say
from tests.operations.fleet import AWAY, COMPACTION_SECONDS, HOME, RETURN_SECONDS, TENANTS, write
from tests.operations.regions import LANS, NODES


@pytest.mark.timeout(1500)
def test_fleet_leaves_a_lost_region_and_returns(tmp_path):
    with new_machines(tmp_path, in_regions=True) as machines:
        cluster = Deployment(machines)
        cluster.use_token(cluster.start_nodes())
        cluster.wait_until_healed()
        machines[LANS[AWAY]].boot()
        assert {one["region"] for one in write(cluster, 0, HOME)} == {HOME}
        time.sleep(COMPACTION_SECONDS)

        say(f"{HOME} loses power")
        for name in NODES[HOME]:
            machines[name].unplug()
        lost_at = time.monotonic()
        for name in NODES[HOME]:
            machines[name].kill()
        writes = write(cluster, 1)
        assert HOME not in {one["region"] for one in writes}
        pauses = [one["time"] - lost_at for one in writes]
        cluster.pauses.append(
            f"{TENANTS} tenants lose their region: the first writes after {min(pauses):.1f} s, "
            f"half after {statistics.median(pauses):.1f} s, and all after {max(pauses):.1f} s"
        )
        say(cluster.pauses[-1])

        returned_at, number = time.monotonic(), 2
        cluster.boot(*NODES[HOME])
        cluster.wait_for_services()
        while {one["region"] for one in write(cluster, number)} != {HOME}:
            assert time.monotonic() < returned_at + RETURN_SECONDS, cluster.raylite("status", check=False)[1]
            number += 1
            time.sleep(30)
        cluster.pauses.append(f"until they are all back: {time.monotonic() - returned_at:.0f} s")
        cluster.wait_until_healed()
        record_pauses(cluster)
