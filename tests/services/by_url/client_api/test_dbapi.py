from tests.services.dbapi.test_dbapi import *  # noqa: F403
