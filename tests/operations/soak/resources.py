"""Samples what the nodes' processes hold, and judges whether it has levelled off."""

import os
import re
import shutil
import statistics
from collections import Counter, defaultdict
from contextlib import suppress

import psutil

GROWTH_LIMITS = {"memory_mb": 0.03, "descriptors": 0.05, "threads": 0.05}
"""By how much the nodes' sum may grow from one window of samples to the next. One node may grow three times as much."""


def role(process):
    """Return the actor's class, or `ray` for Ray's own processes. A command, such as a backup, has no role."""
    command = " ".join(process.cmdline())
    if actor := re.match(r"ray::\W*([A-Za-z]+)", command):
        return actor[1].lower()
    return None if re.search(r"\braylite (backup|status|list)\b", command) else "ray"


def sample(machines):
    """Return `{measure: {"machine role": amount}}`. Memory is the processes' private memory."""
    names = {os.stat(f"/run/netns/{one.namespace}").st_ino: one.name for one in machines}
    found = defaultdict(Counter)
    for process in psutil.process_iter():
        with suppress(psutil.Error, OSError):
            if (name := names.get(os.stat(f"/proc/{process.pid}/ns/net").st_ino)) and (kind := role(process)):
                found["memory_mb"][f"{name} {kind}"] += process.memory_full_info().uss / 1e6
                found["descriptors"][f"{name} {kind}"] += process.num_fds()
                found["threads"][f"{name} {kind}"] += process.num_threads()
    found["disk_mb"].update({f"{one.name} disk": shutil.disk_usage(one.data).used / 1e6 for one in machines})
    found["stolen_cpu_%"]["since the last sample"] = psutil.cpu_times_percent().steal
    return dict(found)


def median(samples, measure, machine=""):
    totals = (sum(n for part, n in one[measure].items() if part.startswith(machine)) for one in samples)
    return statistics.median(totals)


def growth(earlier, later, machines):
    """Describe each measure that has grown too much between two windows of samples, in all or on one machine."""
    found = []
    for measure, limit in GROWTH_LIMITS.items():
        for machine in "", *machines:
            before, after = median(earlier, measure, machine), median(later, measure, machine)
            if after > before * (1 + limit * (3 if machine else 1)):
                found.append(f"{measure} of {machine or 'all nodes'} grew from {before:.0f} to {after:.0f}")
    return found


def table(samples, window):
    """Return the medians of the nodes' sums, with a row for each window of samples."""
    measures = [*samples[0]]
    rows = [f"samples {' '.join(f'{one:>12}' for one in measures)}"]
    for start in range(0, len(samples), window):
        medians = (f"{median(samples[start : start + window], one):12.0f}" for one in measures)
        rows.append(f"{start + 1:3}-{min(start + window, len(samples)):<3} {' '.join(medians)}")
    return "\n".join(rows)
