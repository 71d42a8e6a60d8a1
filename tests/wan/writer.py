"""Inserts rows of 100 random characters, and prints the median time of a write in milliseconds."""

import secrets
import statistics
import sys
import time

import raylite

if __name__ == "__main__":
    insert, times = raylite.connect("shop").prepare("INSERT INTO t VALUES ('', ?)"), []
    insert.bind("").run()
    print("begins", flush=True)
    for _ in range(int(sys.argv[1])):
        began = time.perf_counter()
        insert.bind(secrets.token_urlsafe(75)).run()
        times.append(time.perf_counter() - began)
    print(1000 * statistics.median(times), flush=True)
    raylite.shutdown()
