from tests.services.client.test_sessions import *  # noqa: F403
