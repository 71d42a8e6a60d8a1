"""A Ray job that resumes after a crash. Each unit of work is counted exactly once, even if its task runs several times.

Run `python examples/ledger.py`, interrupt it, and run it again.
"""

from __future__ import annotations

import time

import ray

import raylite

UNITS = 200


def prepare(database: raylite.Database) -> None:
    """Create the tables for the finished units and the running total."""
    database.exec(
        """
        CREATE TABLE IF NOT EXISTS finished (unit INTEGER PRIMARY KEY);
        CREATE TABLE IF NOT EXISTS total (n INTEGER NOT NULL);
        INSERT INTO total SELECT 0 WHERE NOT EXISTS (SELECT * FROM total)
        """
    )


def finish(database: raylite.Database, unit: int, result: int) -> bool:
    """Record the unit and add its result in one transaction. Return False if the unit was already recorded."""

    def note(tx: raylite.Transaction) -> bool:
        if not tx.prepare("INSERT OR IGNORE INTO finished VALUES (?)").bind(unit).run().meta.changes:
            return False
        tx.prepare("UPDATE total SET n = n + ?").bind(result).run()
        return True

    return database.run_transaction(note)


@ray.remote(num_cpus=0.1, max_retries=-1)
def work(name: str, unit: int) -> None:
    """Process one unit of work. Ray retries the task if its worker process dies."""
    time.sleep(0.05)
    finish(raylite.connect(name), unit, unit * unit)


def main(name: str = "ledger") -> None:
    """Process the unfinished units, then print the total."""
    database = raylite.connect(name, create=True)
    prepare(database)
    finished = {row[0] for row in database.prepare("SELECT unit FROM finished").raw()}
    print(f"{len(finished)} of {UNITS} units were already finished")
    ray.get([work.remote(name, unit) for unit in range(UNITS) if unit not in finished])
    print("the sum of all squares is", database.prepare("SELECT n FROM total").first("n"))


if __name__ == "__main__":
    main()
