"""The commands of docs/operations/containers.md."""

from tests.support.doc_examples import examples

COMMANDS = [
    line.partition(" #")[0].strip()
    for block in examples("docs/operations/containers.md")
    for line in block.code.splitlines()
]
used = set()


def command(part):
    """Return the page's only command that contains `part`."""
    (found,) = (one for one in COMMANDS if part in one)
    used.add(found)
    return found
