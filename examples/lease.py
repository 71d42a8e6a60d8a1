"""Leader election with raylite. `Lease` is a lock that expires and that gives each holder a fencing token.

Run `python examples/lease.py` in several terminals at once. One process becomes the leader for ten seconds. If you
stop the leader, another process takes over when the lease expires.
"""

from __future__ import annotations

import time
import uuid

import raylite


class Lease:
    """A lock that expires `seconds` after each successful `take`, measured by the clock of the database's primary.

    A process that was paused may still believe that it holds an expired lease. Each new holder therefore gets a higher
    `number`, which serves as a fencing token. Call `holds` in every transaction that only the leader may commit.
    """

    def __init__(self, database: raylite.Database, name: str, seconds: float = 10.0) -> None:
        self._database, self._name, self._seconds = database, name, seconds
        self._holder, self.number = uuid.uuid4().hex, 0
        database.prepare(
            "CREATE TABLE IF NOT EXISTS lease (name TEXT PRIMARY KEY, holder TEXT, number INTEGER, until REAL)"
        ).run()

    def take(self) -> bool:
        """Acquire or renew the lease, and return True on success. Renew the lease well before it expires."""
        number = self._database.run_transaction(self._take)
        self.number = number or self.number
        return number > 0

    def _take(self, tx: raylite.Transaction) -> int:
        """Claim the lease in `tx`. Return the fencing token, or 0 if another process holds the lease."""
        find = "SELECT holder, number, until > unixepoch('subsec') AS runs FROM lease WHERE name = ?"
        found = tx.prepare(find).bind(self._name).first() or {"holder": "", "number": 0, "runs": 0}
        if found["runs"] and found["holder"] != self._holder:
            return 0
        goes_on = found["runs"] and self.number == found["number"]
        number = int(str(found["number"])) + (not goes_on)
        note = "REPLACE INTO lease VALUES (?, ?, ?, unixepoch('subsec') + ?)"
        tx.prepare(note).bind(self._name, self._holder, number, self._seconds).run()
        return number

    def holds(self, tx: raylite.Transaction) -> bool:
        """Return True if no other process has acquired the lease since this holder's last successful `take`."""
        newest = tx.prepare("SELECT number FROM lease WHERE name = ?").bind(self._name).first("number")
        return newest == self.number

    def leave(self) -> None:
        """Release the lease, so that other processes need not wait for it to expire."""
        end = "UPDATE lease SET until = 0 WHERE name = ? AND number = ?"
        self._database.prepare(end).bind(self._name, self.number).run()


def main() -> None:
    """Wait for the lease, then hold it for ten seconds."""
    lease = Lease(raylite.connect("shop", create=True), "leader", seconds=5.0)
    while not lease.take():
        print("waiting: another process is the leader")
        time.sleep(1)
    for _ in range(10):
        time.sleep(1)
        if not lease.take():
            print("lost the lease to another process")
            return
        print(f"this process is the leader (fencing token {lease.number})")
    lease.leave()


if __name__ == "__main__":
    main()
