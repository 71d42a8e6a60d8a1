"""The commands of the two frameworks' guides run, and their excerpts are those of the example projects."""

import pytest
from tests.services.integrations.frameworks.projects import Django
from tests.support.doc_examples import ROOT, examples

import raylite


@pytest.mark.release
def test_commands_run(project):
    blocks = examples(f"docs/guides/{project.example.removesuffix('_tenants')}.md")
    [commands] = [one.code for one in blocks if one.language == "sh"]
    commands = commands.replace("http://127.0.0.1:8787", project.url).replace(
        "secret", project.env["RAYLITE_TOKEN"]
    )
    assert "up to date, 0 failed" in project.run("bash", "-ec", commands).stdout
    if isinstance(project, Django):
        (acme := raylite.connect("tenant-acme")).execute("INSERT INTO notes_note VALUES (1, ''), (2, 'kept')")
        [task] = [one.code for one in blocks if "list_tenants" in one.code]
        project.manage("shell", "-c", f"from django.db import transaction\n{task}")
        assert acme.execute("SELECT body FROM notes_note").rows == [("kept",)]
        with project.serving() as client:
            pages = [
                client.request("GET", "/notes", headers={"host": f"{one}.localhost"})
                for one in ("acme", "globex")
            ]
        assert [one.json()["notes"] for one in pages] == [["kept"], []]
    else:
        with project.serving() as client:
            client.request("POST", "/acme/notes?body=new")
            assert client.request("GET", "/acme/notes").json() == ["new"]
            assert client.request("GET", "/globex/notes").status == 404


@pytest.mark.parametrize(
    ("guide", "file", "word"),
    [("django", "notes/settings.py", "subdomain"), ("sqlalchemy", "app.py", "engine_of")],
)
def test_excerpts_match_the_example(guide, file, word):
    source = (ROOT / f"examples/{guide}_tenants" / file).read_text()
    lines = "".join(one.code for one in examples(f"docs/guides/{guide}.md") if word in one.code).splitlines()
    assert len(lines) > 5
    assert [one for one in lines if one not in source and one != "..."] == []
