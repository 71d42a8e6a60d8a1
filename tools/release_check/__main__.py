"""Run every test suite, and print a table. A suite that has passed at this commit is not run again."""

from __future__ import annotations

import argparse
import os
import shlex
import signal
import subprocess
import sys
import time
from contextlib import suppress

from tools.release_check import processes, results
from tools.release_check.results import PASSED, Result
from tools.release_check.suites import Suite, discover


def current_commit() -> str:
    """Return the checked-out commit, followed by `+` if the working tree differs from it."""
    commit, changes = (
        subprocess.check_output(["git", *arguments], text=True, timeout=60).strip()
        for arguments in (["rev-parse", "--short=8", "HEAD"], ["status", "--porcelain"])
    )
    return f"{commit}+" if changes else commit


def check(suite: Suite, minutes: float) -> Result:
    """Run a suite. Until it ends, its stored result is `interrupted`."""
    commit, log = current_commit(), results.log_path(suite.name)
    results.clear_log(suite.name)
    if missing := suite.missing():
        return Result(f"needs {', '.join(missing)}", commit)
    results.store(suite.name, Result("interrupted", commit))
    start, before = time.monotonic(), os.times()
    status = processes.run(["just", *suite.arguments], log, minutes * 60)
    seconds, after = time.monotonic() - start, os.times()
    cpu_seconds = after.children_user + after.children_system - before.children_user - before.children_system
    counts = results.counts_in(log.read_text(errors="replace"))
    if status is None:
        outcome = "timed out"
    elif status != 0:
        outcome = "failed"
    else:
        outcome = "all skipped" if counts["skipped"] and not counts[PASSED] else PASSED
    summary = ", ".join(f"{number} {kind}" for kind, number in counts.items())
    return Result(outcome, commit, summary, seconds, cpu_seconds)


def main() -> None:
    """Exit with status 0 only if every selected suite has passed."""
    parser = argparse.ArgumentParser(prog="just release-check", description=__doc__)
    parser.add_argument("names", nargs="*", metavar="SUITE", help="such as wan, cluster or cluster/bank")
    parser.add_argument("--keep", action="store_true", help="also accept passes from other commits")
    parser.add_argument("--table", action="store_true", help="run nothing, and print the stored results")
    parser.add_argument("--minutes", type=float, help="replace the deadline of each suite")
    options = parser.parse_args()

    known = discover(current_commit())
    for name in options.names:
        if not any(suite.is_named(name) for suite in known):
            parser.error(
                f"there is no suite {name!r}. Choose from: {' '.join(suite.name for suite in known)}"
            )
    suites = [suite for name in options.names for suite in known if suite.is_named(name)] or known

    def is_done(suite: Suite) -> bool:
        result = results.load(suite.name)
        is_current = result.commit == current_commit() and not result.commit.endswith("+")
        return result.outcome == PASSED and (is_current or options.keep)

    for number in (signal.SIGINT, signal.SIGTERM, signal.SIGHUP):
        if number != signal.SIGHUP or signal.getsignal(number) != signal.SIG_IGN:  # respect nohup
            signal.signal(number, signal.default_int_handler)
    pending = [suite for suite in dict.fromkeys(suites) if not is_done(suite)]
    with suppress(KeyboardInterrupt):
        for suite in [] if options.table else pending.copy():
            print(f"just {shlex.join(suite.arguments)} > {results.log_path(suite.name)}", file=sys.stderr)
            result = check(suite, options.minutes or suite.deadline_minutes)
            results.store(suite.name, result)
            print(f"{suite.name}: {result.outcome}", file=sys.stderr)
            if result.outcome == PASSED:
                pending.remove(suite)
    print(results.table({suite.name: results.load(suite.name) for suite in suites}))
    for suite in suites:
        for log in results.logs_of_earlier_failures(suite.name):
            print(f"Earlier failure of {suite.name}: {log}", file=sys.stderr)
    if pending:
        sys.exit(f"Not passed at this commit: {' '.join(suite.name for suite in pending)}")


if __name__ == "__main__":
    main()
