"""Write the data fixtures of the raylite that runs this script: `python write_data.py OUTPUT`. See `add.py`.

The script uses only commands and calls that every release has. The expected rows come from the SQL that it records.
"""

import json
import os
import shutil
import subprocess
import sys
import time
from contextlib import suppress
from datetime import UTC, datetime
from importlib import metadata
from pathlib import Path

import raylite

import psutil  # isort: skip - Ray ships it, so it comes after raylite

DATA = Path("data").absolute()
RAYLITE = Path(sys.executable).with_name("raylite")
SCHEMA = "CREATE TABLE t (id INTEGER PRIMARY KEY AUTOINCREMENT, label TEXT UNIQUE, x REAL, body BLOB);"
DURABLE = ("followers", "cold", "system.json", "registry.json", "followers.json", "cold.json")
"""What a fixture holds. SQLite copies are caches that are valid for one boot only."""

expected = {"sql": {}, "moments": [], "tokens": {}}


def cli(*arguments):
    done = subprocess.run([RAYLITE, *arguments, "--json"], stdout=subprocess.PIPE, check=True, timeout=300)
    return json.loads(done.stdout)


def write(name, sql):
    raylite.connect(name, create=True).prepare(sql).run(timeout=120)
    expected["sql"][name] = expected["sql"].get(name, "") + sql


def insert(name, label, size=8):
    write(name, f"INSERT INTO t (label, x, body) VALUES ('{label} é字', 0.25, zeroblob({size}));")


def note_moment(name):
    session = raylite.connect(name).with_session("first-primary")
    session.prepare("SELECT 1").run()
    time.sleep(0.5)
    now = datetime.now(UTC).isoformat()
    time.sleep(0.5)
    moment = {"name": name, "bookmark": session.bookmark, "time": now, "sql": expected["sql"][name]}
    expected["moments"].append(moment)
    return session.bookmark


def wait_until(condition):
    deadline = time.monotonic() + 400
    while not condition():
        assert time.monotonic() < deadline, "timed out"
        time.sleep(1)


def has_checkpoints():
    for name in expected["sql"]:  # only a database that is awake trims its log
        raylite.connect(name).prepare("SELECT 1").run(timeout=120)
    return len([*DATA.glob("followers/*/checkpoint")]) == 5


def only_shop_is_awake():
    raylite.connect("shop").prepare("SELECT 1").run(timeout=120)
    return all(raylite.connect(name).info().asleep for name in ("sleeper", "branch"))


def stop():
    raylite.shutdown()
    cli("down")


def kill():
    head = psutil.Process(json.loads((DATA / "cluster.json").read_text())["pids"][0])
    family = [head, *head.children(recursive=True)]
    raylite.shutdown()
    for act in (psutil.Process.suspend, psutil.Process.kill):  # no process may react to another's death
        for process in family:
            with suppress(psutil.NoSuchProcess):
                act(process)
    psutil.wait_procs(family, timeout=10)


def pack(target, names=DURABLE, source=DATA):
    """Archive files with the expectations. Journals are preallocated, so their zeros are stored as holes."""
    staging = Path(target.name)
    staging.mkdir()
    subprocess.run(["cp", "-r", "--sparse=always", *(source / name for name in names), staging], check=True)
    (staging / "expected.json").write_text(json.dumps(expected))
    subprocess.run(["tar", "-cSJf", f"{target}.tar.xz", "--numeric-owner", "-C", staging, "."], check=True)


def fill():
    for name in ("shop", "sleeper", "deleted"):
        cli("create", name, "--replication", "auto" if name == "shop" else "disabled")
        write(name, SCHEMA)
        insert(name, "first")
    cli("delete", "deleted", "--yes")
    del expected["sql"]["deleted"]
    raylite.connect("shop").fork("branch", note_moment("shop"))
    expected["sql"]["branch"] = expected["sql"]["shop"]
    insert("branch", "forked")
    insert("shop", "an entry of several pieces", 1_500_000)
    for scope in ("read", "write", "admin"):
        expected["tokens"][scope] = cli("token", "create", scope, "--scope", scope)["token"]
    cli("token", "revoke", "admin")
    del expected["tokens"]["admin"]


def write_tail(label):
    """Leave acknowledged writes that only the journals hold."""
    note_moment("shop")
    for number in range(10):
        insert("shop", f"{label} {number}")


def main(output):
    os.environ["RAYLITE_DATA"] = str(DATA)
    up = ("up", "--regions", "enam", "--hibernate", "15")
    cli(*up)
    fill()
    stop()

    cli(*up)  # begins a second segment, so that a checkpoint can replace the first
    wait_until(has_checkpoints)
    wait_until(only_shop_is_awake)
    has_backup = (
        subprocess.run([RAYLITE, "backup", "--help"], capture_output=True, check=False).returncode == 0
    )
    if has_backup and metadata.version("raylite") != "0.2.0":  # whose `backup` always fails
        cli("backup", "cold")
    else:
        shutil.copytree(DATA / "cold", "cold")
    pack(output / "backup", ["cold"], Path())
    at_backup = json.dumps(expected)
    write_tail("stopped")
    stop()
    pack(output / "stopped")

    cli(*up)
    write_tail("killed")
    kill()
    pack(output / "killed")
    cli("down")

    shutil.rmtree(DATA)
    shutil.copytree("cold", DATA / "cold")
    expected.update(json.loads(at_backup))
    cli("recover", "--regions", "enam", "--cold", DATA / "cold")
    raylite.connect("shop")
    stop()
    cli(*up)  # 00a5567 may not route to a recovered database before a restart
    write_tail("recovered")
    stop()
    pack(output / "recovered")


if __name__ == "__main__":
    try:
        main(Path(sys.argv[1]))
    finally:
        stop()
