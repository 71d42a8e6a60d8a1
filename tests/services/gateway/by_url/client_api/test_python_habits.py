from tests.services.client.test_python_habits import *  # noqa: F403
