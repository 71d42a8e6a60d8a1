from tests.services.dbapi.test_sqlalchemy import *  # noqa: F403
