from tests.services.integrations.dbapi.test_sqlalchemy import *  # noqa: F403
