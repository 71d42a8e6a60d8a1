"""Cuts the network between the machines of a deployment."""

from contextlib import ExitStack, contextmanager

from tests.operations.machines import ADDRESS, STORAGE


@contextmanager
def partition(cluster, some, others=None):
    """The proxy and the bucket still reach both sides, unless `others` names their machine."""
    others = others or [one for one in (*STORAGE, "app") if one not in some]
    with ExitStack() as cuts:
        for names, senders in (some, others), (others, some):
            for name in names:
                cuts.enter_context(
                    cluster.machines[name].dropping(*(f"ip saddr {ADDRESS[one]}" for one in senders))
                )
        yield
