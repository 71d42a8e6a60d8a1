"""Links, files, tests and commands that the docs and the code refer to exist.

CI also checks that the generated pages are up to date, and builds the site with strict link validation.
"""

import ast
import re
import tomllib
from pathlib import Path

import click
import pytest
from tests.support.doc_examples import examples
from tests.support.source import FOLDERS, source_files

from raylite.cli.main import main

ROOT = Path(__file__).parents[2]
MANUAL = sorted(ROOT.glob("docs/**/*.md"))
PAGES = [ROOT / "README.md", ROOT / "CHANGELOG.md", ROOT / "CONTRIBUTING.md", ROOT / "SECURITY.md", *MANUAL]
PAGES += [ROOT / "tests/GUARANTEES.md"]
CODE_FOLDERS = (*FOLDERS, "src", "benchmarks", "tools", "examples", "tests", ".ci")

PAGE_NAME = re.compile(r"(?<![\w/])docs/[\w/.-]*\w")
LINK = re.compile(r"\]\((?!https?:)(?P<path>[^)#\s]*)(?:#(?P<anchor>[\w-]+))?\)")
TEST_NAME = re.compile(r"(?P<path>tests/[\w/]+\.py)::(?P<test>test_\w+)")
FILE_NAME = re.compile(rf"`((?:{'|'.join(FOLDERS)}|tests|examples|benchmarks|tools)/[\w/.]+)`")
COMMAND = re.compile(r"(?:`|^|\$\()raylite ([a-z][^`#|)\n]*)(?=[`#|)]|$)")
each_page = pytest.mark.parametrize("page", PAGES, ids=lambda path: str(path.relative_to(ROOT)))


def anchors(page):
    headings = re.findall(r"^#+ (.+)$", page.read_text(), re.MULTILINE)
    return {re.sub(r"[^\w -]", "", one).lower().replace(" ", "-") for one in headings}


@pytest.mark.slow
def test_pages_named_in_code_exist():
    paths = [
        ROOT / "cluster.yaml",
        ROOT / "pyproject.toml",
        ROOT / "justfile",
        *ROOT.glob("docs/monitoring/*"),
    ]
    paths += [
        path
        for folder in CODE_FOLDERS
        for kind in ("py", "yaml")
        for path in (ROOT / folder).rglob(f"*.{kind}")
    ]
    missing = [
        f"{path.relative_to(ROOT)}: {name}"
        for path in paths
        if "node_modules" not in path.parts
        for name in PAGE_NAME.findall(path.read_text())
        if not (ROOT / name).exists()
    ]
    assert missing == []


@pytest.mark.slow
@each_page
def test_links_resolve(page):
    broken = []
    for found in LINK.finditer(page.read_text()):
        target = (page.parent / found["path"]).resolve() if found["path"] else page
        if not target.exists() or (found["anchor"] and found["anchor"] not in anchors(target)):
            broken.append(found[0])
    assert broken == []


@pytest.mark.slow
@each_page
def test_named_tests_and_files_exist(page):
    text = page.read_text()
    missing = [name for name in FILE_NAME.findall(text) if not (ROOT / name).exists()]
    missing += [
        found[0]
        for found in TEST_NAME.finditer(text)
        if f"def {found['test']}(" not in (ROOT / found["path"]).read_text()
    ]
    assert missing == []


def is_known(words):
    command = main
    if words[0] == "help":  # `raylite help COMMAND` stands for `raylite COMMAND --help`
        words = words[1:]
    while isinstance(command, click.Group) and words and not words[0].startswith("-"):
        command, words = command.commands.get(words[0]), words[1:]
    flags = {word for word in words if word.startswith("--")} - {"--help"}
    return command is not None and flags <= {
        flag for one in command.params for flag in one.opts + one.secondary_opts
    }


@pytest.mark.slow
@each_page
def test_named_commands_and_flags_exist(page):
    text = page.read_text()
    shell = re.findall(r"^ *```sh\n(.*?)^ *```", text, re.MULTILINE | re.DOTALL)
    snippets = [
        *re.findall(r"`[^`\n]+`", text),
        *(line.strip() for block in shell for line in block.splitlines()),
    ]
    named = [command for snippet in snippets for command in COMMAND.findall(snippet)]
    if page.name == "CHANGELOG.md":  # it also names the removed commands
        named = [command for command in named if command != "simulate"]
    assert [command for command in named if not is_known(command.split())] == []


def test_every_page_is_in_the_site_navigation_and_the_index():
    navigation = tomllib.loads((ROOT / "zensical.toml").read_text())["project"]["nav"]
    listed = re.findall(r"[\w/-]+\.md", str(navigation))
    pages = {str(page.relative_to(ROOT / "docs")) for page in MANUAL}
    assert set(listed) == pages
    linked = {found["path"] for found in LINK.finditer((ROOT / "docs/index.md").read_text())}
    assert {path for path in linked if path.endswith(".md")} == pages - {"index.md"}


@pytest.mark.slow
@each_page
def test_python_fragments_compile(page):
    for example in examples(page):
        if example.language == "py":
            compile(example.code, page.name, "exec", ast.PyCF_ALLOW_TOP_LEVEL_AWAIT)


def test_every_environment_variable_is_listed():
    sources = [*source_files(), ROOT / "src/pytest_raylite/__init__.py"]
    used = {name for path in sources for name in re.findall(r'"(RAYLITE_[A-Z_]+)"', path.read_text())}
    used -= {"RAYLITE_TENANT", "RAYLITE_WRITING_PATHS"}  # settings of Django
    page = (ROOT / "docs/reference/environment.md").read_text()
    assert set(re.findall(r"^\| `(RAYLITE_\w+)`", page, re.MULTILINE)) == used
