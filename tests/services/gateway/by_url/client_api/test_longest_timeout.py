from tests.services.client.test_longest_timeout import *  # noqa: F403
