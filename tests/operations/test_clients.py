"""Python's and libSQL's clients use the production example. The test leaves its cluster without one node."""

import pytest


@pytest.mark.ci
def test_clients_work_before_and_after_the_loss_of_a_node(cluster):
    cluster.use_libsql()
    worker = cluster.busiest_worker()
    with cluster.step("a worker is killed and does not return"):
        worker.kill()
    cluster.use_libsql()
