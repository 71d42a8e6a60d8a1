from tests.services.client.test_pandas import *  # noqa: F403
