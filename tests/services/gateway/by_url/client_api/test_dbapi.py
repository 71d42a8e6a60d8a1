from tests.services.integrations.dbapi.test_dbapi import *  # noqa: F403
