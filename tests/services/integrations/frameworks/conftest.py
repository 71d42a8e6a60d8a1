import pytest
from tests.services.integrations.frameworks.projects import Alembic, Django
from tests.support.http_server import new_token, serving

import raylite
from raylite import http


@pytest.fixture
def system_settings():
    return {"transaction_idle_seconds": 3}


@pytest.fixture
def gateway(system_settings):
    with raylite.local(placement="shared", settings=system_settings), serving(http.application()) as url:
        yield url, new_token("admin", "admin")


@pytest.fixture
def django_project(gateway, tmp_path):
    return Django(tmp_path / "project", *gateway)


@pytest.fixture
def alembic_project(gateway, tmp_path):
    return Alembic(tmp_path / "project", *gateway)


@pytest.fixture(params=[Django, Alembic])
def project(request, gateway, tmp_path):
    return request.param(tmp_path / "project", *gateway)
