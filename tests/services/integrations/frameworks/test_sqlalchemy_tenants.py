"""The service and the test of docs/guides/sqlalchemy.md."""

import sys

import pytest
from tests.support.doc_examples import examples

pytestmark = pytest.mark.slow

VISIT = """
from alembic.config import main
from app import app
from fastapi.testclient import TestClient

main(["upgrade", "head"])
main(["check"])
with TestClient(app) as client:
    assert client.get("/acme/notes").status_code == 404
    for name in ("acme", "globex", "acme"):
        client.put(f"/{name}").raise_for_status()
        client.post(f"/{name}/notes", params={"body": name}).raise_for_status()
    for cookie in (client.cookies["raylite-acme"], client.cookies["raylite-globex"], "junk"):
        print(client.get("/acme/notes", headers={"cookie": f"raylite-acme={cookie}"}).json())
"""


def test_example_serves_two_tenants(alembic_project):
    assert alembic_project.run(sys.executable, "-c", VISIT).stdout.endswith("['acme', 'acme']\n" * 3)


@pytest.mark.release(except_first=True)
@pytest.mark.parametrize("has_gateway", [False, True])
def test_fixture_provides_a_url(alembic_project, has_gateway):
    [example] = [one.code for one in examples("docs/guides/sqlalchemy.md") if "raylite_url" in one.code]
    (alembic_project.folder / "test_example.py").write_text(example)
    alembic_project.env["RAYLITE_TEST_URL"] = alembic_project.url if has_gateway else ""
    assert "1 passed" in alembic_project.run(sys.executable, "-m", "pytest").stdout
