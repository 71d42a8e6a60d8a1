from tests.services.features.files.test_table_load import *  # noqa: F403
