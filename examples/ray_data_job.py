"""A Ray Data job that reads orders from raylite in parallel and writes the revenue per country in one transaction.

    python examples/ray_data_job.py [NAME]

The job creates the database with sample orders if needed. All blocks are read at the same bookmark, so the job sees a
consistent snapshot and ignores orders that arrive during the read.
"""

import sys

import ray

import raylite
from raylite import dbapi

COUNTRIES = ("at", "ch", "de", "fr")


def prepare(name: str) -> None:
    """Create the tables, and insert sample orders if there are none."""
    with dbapi.connect(name, create=True) as connection:
        connection.executescript(
            """
            CREATE TABLE IF NOT EXISTS orders (id INTEGER PRIMARY KEY, country TEXT NOT NULL, cents INTEGER NOT NULL);
            CREATE TABLE IF NOT EXISTS revenue (country TEXT PRIMARY KEY, cents INTEGER NOT NULL);
            """
        )
        if connection.execute("SELECT 1 FROM orders LIMIT 1").fetchone() is None:
            rows = [(COUNTRIES[n % 4], 100 + n) for n in range(1000)]
            connection.executemany("INSERT INTO orders (country, cents) VALUES (?, ?)", rows)


@ray.remote(num_cpus=0.1)
def store(name: str, totals: list[tuple[str, int]]) -> int:
    """Write the totals in one transaction. A Ray task needs only the database's name to connect."""
    with dbapi.connect(name) as connection:
        return connection.executemany("REPLACE INTO revenue VALUES (?, ?)", totals).rowcount


def main(name: str) -> None:
    """Sum the orders by country, store the totals, and print them."""
    prepare(name)
    orders = raylite.read_sql("SELECT id, country, cents FROM orders", name, parallelism=4, column="id")
    sums = orders.groupby("country").sum("cents").take_all()
    written = ray.get(store.remote(name, [(row["country"], row["sum(cents)"]) for row in sums]))
    print(f"{orders.count()} orders in {orders.materialize().num_blocks()} blocks, {written} countries")
    for country, cents in dbapi.connect(name).execute("SELECT country, cents FROM revenue ORDER BY country"):
        print(country, cents)


if __name__ == "__main__":
    main(sys.argv[1] if len(sys.argv) > 1 else "shop")
    raylite.shutdown()
