"""Unpacks the data that releases have written, and runs the current code on it."""

import asyncio
import json
import sqlite3
import subprocess
from contextlib import closing
from pathlib import Path

from tests.support.local_world import World

from raylite.actors.local.system import LocalSystem

FIXTURES = Path(__file__).parent / "fixtures"
RELEASES = sorted(one.name for one in FIXTURES.iterdir() if one.is_dir())
READ = "SELECT * FROM t ORDER BY id"


def unpack(release, fixture, directory):
    """Unpack a fixture as a data directory, and return what its release expected it to hold."""
    directory.mkdir(exist_ok=True)
    subprocess.run(["tar", "-xf", FIXTURES / release / f"{fixture}.tar.xz", "-C", directory], check=True)
    address = directory / "cold.json"
    if address.exists() and json.loads(address.read_text()).startswith("/"):  # format 1 has an absolute path
        address.write_text(json.dumps(str(directory / "cold")))
    return json.loads((directory / "expected.json").read_text())


def rows_of(sql="", path=":memory:"):
    """Return the rows that plain SQLite has after a script."""
    with closing(sqlite3.connect(path)) as connection:
        connection.executescript(sql)
        return [list(row) for row in connection.execute(READ)]


def run(directory, case=None):
    """Start a system on a data directory, await `case` with a client of it, and stop it."""

    async def main():
        system = LocalSystem(directory)
        try:
            world = World(system, await system.start(), directory / "elsewhere")
            try:
                if case is not None:
                    await case(world)
            finally:
                await world.runtime.close()
        finally:
            await system.stop()

    asyncio.run(main())
