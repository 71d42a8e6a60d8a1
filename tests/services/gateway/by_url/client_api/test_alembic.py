from tests.services.integrations.dbapi.test_alembic import *  # noqa: F403
