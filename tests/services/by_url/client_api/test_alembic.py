from tests.services.dbapi.test_alembic import *  # noqa: F403
