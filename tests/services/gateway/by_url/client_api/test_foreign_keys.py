from tests.services.client.test_foreign_keys import *  # noqa: F403
