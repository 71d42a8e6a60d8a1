"""The guides that have commands or Ray tasks run as written after `raylite up`, and print what they show.

Only the gateway's port differs from the guides.
"""

import socket
import sys

import pytest
from tests.doc_examples import GUIDES, examples, needs_ray, program, reader_environment, run

DELETE_ALL = "import raylite\nfor name in raylite.list_databases(): raylite.delete_database(name)\n"


@pytest.fixture(scope="module")
def environment(tmp_path_factory):
    variables = reader_environment(tmp_path_factory.mktemp("guides"))
    try:
        run(["raylite", "up", "--no-dashboard"], env=variables, timeout=300)
        yield variables
    finally:
        run(["raylite", "down"], env=variables, timeout=200)


@pytest.mark.timeout(600)
@pytest.mark.parametrize("page", [page for page in GUIDES if needs_ray(page)], ids=lambda page: page.stem)
def test_guide_examples_print_what_the_guide_shows(page, environment, tmp_path):
    options = {"cwd": tmp_path, "env": environment, "timeout": 300}
    run([sys.executable, "-c", DELETE_ALL], **options)
    with socket.create_server(("127.0.0.1", 0)) as listener:
        port = str(listener.getsockname()[1])
    code, output = program([one._replace(code=one.code.replace("8787", port)) for one in examples(page)])
    printed = run([sys.executable, "-c", code], **options).splitlines()
    forwarded_by_ray = ("(", "\x1b")
    assert [line for line in printed if not line.startswith(forwarded_by_ray)] == output.splitlines()
