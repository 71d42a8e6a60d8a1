from tests.services.client.features.files.test_table_load import *  # noqa: F403
