"""The same raylite on several Pythons, in short turns. Install it in an environment for each Python first."""

from __future__ import annotations

import argparse
import subprocess
from statistics import median

from rich.console import Console

from benchmarks import short_turns
from benchmarks.record import Recorder


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("pythons", nargs="+", metavar="PYTHON", help="the interpreter of an environment")
    parser.add_argument("--turns", type=int, default=30)
    recorder = Recorder("pythons", parser)
    given = recorder.arguments
    versions = [subprocess.check_output([one, "-V"], text=True).split()[1] for one in given.pythons]
    turns = dict(zip(versions, short_turns.measure(given.pythons, given.turns), strict=True))
    Console().print(
        {version: {name: round(median(ms), 2) for name, ms in one.items()} for version, one in turns.items()}
    )
    recorder.save(
        ms={
            version: {name: [round(turn, 3) for turn in ms] for name, ms in one.items()}
            for version, one in turns.items()
        }
    )


if __name__ == "__main__":
    main()
