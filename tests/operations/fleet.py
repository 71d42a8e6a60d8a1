"""Hundreds of awake tenants, none of which has a file in another region."""

from tests.operations.deployment import say

TENANTS = 300
HOME, AWAY = "enam", "weur"
COMPACTION_SECONDS = 60
"""Time after which the followers have dropped the uploaded entries, so that each failover needs the bucket."""
RETURN_SECONDS = 600


def write(cluster, number, location=""):
    """Write to every tenant, and check that it has every earlier write."""
    writes = cluster.run_in_region(AWAY, "write_to_fleet", str(TENANTS), str(number), location)
    assert [one["rows"] for one in writes] == [[*range(number + 1)]] * TENANTS
    errors = [error for one in writes for error in one["errors"]]
    say(
        f"{sum(one['region'] == HOME for one in writes)} tenants are in {HOME}. {len(errors)} errors: {errors[:3]}"
    )
    return writes
