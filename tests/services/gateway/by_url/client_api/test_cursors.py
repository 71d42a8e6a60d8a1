from tests.services.client.test_cursors import *  # noqa: F403
