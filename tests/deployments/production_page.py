"""Reads the commands of docs/operations/production.md, so that the tests run what the page says."""

import re

from tests.deployments.debian import REPOSITORY

_PAGE = (REPOSITORY / "docs/operations/production.md").read_text()
RECOVERY_PAGE = (REPOSITORY / "docs/operations/recovery.md").read_text()


def section(title, page=_PAGE):
    (text,) = re.findall(rf"^#+ {title}\n(.*?)(?=^#|\Z)", page, re.MULTILINE | re.DOTALL)
    return text


def commands(text):
    """Return the lines of the `sh` blocks and the code spans of several words, in order."""
    found = re.findall(r"```sh\n(.*?)```|`([^`]+)`", text, re.DOTALL)
    return [line for block, span in found for line in block.splitlines() or [span] if " " in line]


def steps(title):
    """Return the commands of each numbered step of a section."""
    return [commands(one) for one in re.findall(r"^\d+\. .*(?:\n   .*)*", section(title), re.MULTILINE)]


def debian_packages():
    return {name for names in re.findall(r"apt install ([^`]+)`", _PAGE) for name in names.split()}
