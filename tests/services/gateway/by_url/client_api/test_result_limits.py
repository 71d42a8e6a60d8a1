from tests.services.client.test_result_limits import *  # noqa: F403
