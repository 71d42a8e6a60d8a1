from tests.services.client.features.test_live_queries import *  # noqa: F403

# `shutdown` does not close a handle that has a URL.
del test_shutdown_ends_a_waiting_loop  # noqa: F821
