from tests.services.dbapi.test_dbapi_data import *  # noqa: F403
