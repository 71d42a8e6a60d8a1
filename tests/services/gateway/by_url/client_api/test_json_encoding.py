from tests.services.client.test_json_encoding import *  # noqa: F403
