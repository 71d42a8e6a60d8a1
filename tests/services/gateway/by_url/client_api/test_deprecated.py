from tests.services.client.test_deprecated import *  # noqa: F403
