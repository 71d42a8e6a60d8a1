"""Reads the examples of a Markdown page, and runs examples as a reader does.

A `python` or `sh` block is a complete example, and a `text` block right after it is its exact output. A `py` block is
a fragment that cannot run alone.
"""

import os
import re
import signal
import subprocess
import sys
import tempfile
import time
from contextlib import suppress
from pathlib import Path
from typing import NamedTuple

ROOT = Path(__file__).parents[2]
_BLOCK = re.compile(r"^```(\w*)\n(.*?)^```\n(?:\n```text\n(.*?)^```\n)?", re.MULTILINE | re.DOTALL)
GUIDES = sorted(ROOT.glob("docs/guides/*.md"))
MANUAL = [ROOT / "README.md"]
MANUAL += sorted(page for page in ROOT.glob("docs/**/*.md") if page.parent.name != "internals")
COMMAND_SECONDS = 200


class Example(NamedTuple):
    language: str
    code: str
    output: str = ""


def examples(page):
    return [Example(*found) for found in _BLOCK.findall((ROOT / page).read_text())]


def run(command, **options):
    """Run a command that must succeed, and return its standard output."""
    done = subprocess.run(command, capture_output=True, text=True, check=False, **options)
    assert done.returncode == 0, f"{done.stdout[-3000:]}\n{done.stderr[-6000:]}"
    return done.stdout


def needs_ray(page):
    """Commands and Ray tasks run in other processes, which cannot reach a local system."""
    return any(one.language == "sh" or "import ray\n" in one.code for one in examples(page))


def runs_locally(page):
    """Return whether a page has examples, all of which are complete Python programs that need no Ray."""
    return {one.language for one in examples(page)} - {"text"} == {"python"} and not needs_ray(page)


def program(found):
    """Return a Python program that runs Python examples in order, and the output that it must print."""
    start = f"import runpy\nrun_shell = runpy.run_path({__file__!r})['run_shell']\n"
    return start + "".join(one.code for one in found), "".join(one.output for one in found)


def run_shell(code, *, stdin="", prints="", then="", interrupt=False):
    """Run a shell command that must succeed, and keep its variables for the later examples.

    Args:
        code: The command.
        stdin: Its input.
        prints: A regular expression that its output or its messages must contain.
        then: A command that must succeed afterwards.
        interrupt: Whether it keeps running. Once `then` and `prints` hold, its input ends, or else it gets Ctrl-C.
    """
    with tempfile.TemporaryDirectory() as folder:
        output, variables = Path(folder, "output"), Path(folder, "variables")
        # The trap also catches the failure in `export NAME=$(command)`. `-e` ignores one on the left of &&.
        script = f"trap 'kill $$' ERR\n{code}\n[ $? = 0 ]\nenv -0 >{variables}"
        with output.open("w") as file:
            shell = subprocess.Popen(
                ["bash", "-aEeu", "-o", "pipefail", "-c", code if interrupt else script],
                stdin=subprocess.PIPE,
                stdout=file,
                stderr=file,
                text=True,
                start_new_session=True,
                preexec_fn=lambda: signal.signal(signal.SIGINT, signal.SIG_DFL),  # noqa: PLW1509
            )

        def has_its_effect():
            check = ["bash", "-eu", "-o", "pipefail", "-c", then]
            failed = subprocess.call(check, stdout=sys.stderr, timeout=COMMAND_SECONDS)
            return not failed and re.search(prints, output.read_text())

        def report(problem):
            return f"`{code}` {problem}:\n{output.read_text()[-3000:]}"

        started = time.monotonic()
        try:
            shell.stdin.write(stdin)
            shell.stdin.flush()
            if interrupt:
                while not has_its_effect():
                    assert shell.poll() is None, report(f"ended early with status {shell.returncode}")
                    assert time.monotonic() < started + COMMAND_SECONDS, report("had no effect")
                    time.sleep(0.2)
                if not stdin:
                    os.killpg(shell.pid, signal.SIGINT)
            shell.stdin.close()
            status = shell.wait(COMMAND_SECONDS)
        except BaseException:
            print(report("was stopped"), file=sys.stderr)
            with suppress(ProcessLookupError):
                os.killpg(shell.pid, signal.SIGKILL)
            raise
        print(f"{time.monotonic() - started:5.1f} s: {code}", file=sys.stderr)
        assert status in ((0, -signal.SIGINT, 130) if interrupt else (0,)), report(f"ended with {status}")
        assert "Traceback (most recent call last)" not in output.read_text(), report("crashed")
        if not interrupt:
            os.environ.update(one.split("=", 1) for one in variables.read_text().split("\0") if one)
            assert has_its_effect(), report(f"did not print {prints!r}, or `{then}` failed")


def reader_environment(folder):
    """Return the variables of a reader who has a new home directory inside `folder`, and no cloud account."""
    home = folder / "home"
    home.mkdir()
    (home / "ray_bootstrap_config.yaml").write_text("{}")
    dropped = ("RAY", "PYTEST", "AWS", "AZURE", "GOOGLE", "CLOUDFLARE")
    inherited = {name: value for name, value in os.environ.items() if not name.startswith(dropped)}
    return inherited | {
        "HOME": str(home),
        "PATH": os.pathsep.join([str(Path(sys.executable).parent), os.environ["PATH"]]),
        "RAY_USAGE_STATS_ENABLED": "0",
        "RAY_USAGE_STATS_REPORT_URL": "disabled",
        "RAY_ENABLE_UV_RUN_RUNTIME_ENV": "0",  # Ray would take the tests' `uv run` for the reader's
        "AWS_EC2_METADATA_DISABLED": "true",
    }


NEED_RAY = ("raylite.init", "raylite.query_all", "raylite.read_sql", "raylite.write_dataset")
NEED_RAY += ("raylite.drain_node", "raylite.undrain_node", "raylite.region_options")
"""tests/cluster/test_examples.py runs these examples."""
EXAMPLE = re.compile(r"^Example:\n +```python\n(.+?)\n +```$", re.MULTILINE | re.DOTALL)
