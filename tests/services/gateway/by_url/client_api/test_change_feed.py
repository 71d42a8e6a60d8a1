from tests.services.client.features.test_change_feed import *  # noqa: F403

# It uses `call`.
del test_dbapi_load_import_and_call_are_recorded  # noqa: F821
