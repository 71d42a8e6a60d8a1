from tests.services.integrations.dbapi.test_dbapi_data import *  # noqa: F403
