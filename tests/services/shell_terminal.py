"""`raylite shell` on an emulated terminal. Run as a program, this module is the shell's process."""

import json
import os
import sys
import time

import pexpect
import pyte

DEADLINE_SECONDS = 90


class Terminal:
    """A shell on the empty database `shop` of a local system, and the screen that it draws."""

    def __init__(self, history, settings, rows=24, columns=80):
        environment = {**os.environ, "TERM": "xterm-256color", "RAYLITE_HISTORY": str(history)}
        for name in ("COLUMNS", "LINES", "PROMPT_TOOLKIT_NO_CPR"):
            environment.pop(name, None)
        arguments = [__file__, json.dumps(settings)]
        self.child = pexpect.spawn(sys.executable, arguments, env=environment, dimensions=(rows, columns))
        self.child.delaybeforesend = None
        self.screen = pyte.Screen(columns, rows)
        self.screen.write_process_input = self.child.send  # answers requests for the cursor's position
        self._stream = pyte.ByteStream(self.screen)

    @property
    def lines(self):
        return [line.rstrip() for line in self.screen.display]

    def type(self, keys):
        self.child.send(keys)

    def wait(self, condition):
        deadline = time.monotonic() + DEADLINE_SECONDS
        while not condition():
            try:
                self._stream.feed(self.child.read_nonblocking(65536, max(0, deadline - time.monotonic())))
            except (pexpect.TIMEOUT, pexpect.EOF) as error:
                raise AssertionError("\n".join([f"{type(error).__name__} at:", *self.lines])) from None

    def wait_for_text(self, text):
        self.wait(lambda: any(text in line for line in self.lines))

    def wait_for_end(self, *lines):
        """Wait until the cursor's line and the lines above it are these."""
        self.wait(lambda: self.lines[: self.screen.cursor.y + 1][-len(lines) :] == list(lines))

    def wait_for_exit(self):
        self.child.expect(pexpect.EOF, timeout=DEADLINE_SECONDS)
        return self.child.wait()

    def close(self):
        self.child.close(force=True)


if __name__ == "__main__":
    import signal

    import raylite
    from raylite.cli.main import main
    from raylite.client import lifecycle
    from raylite.protocol import limits

    signal.signal(signal.SIGINT, signal.default_int_handler)  # a test run in the background ignores SIGINT
    limits.LONG_QUERY_SECONDS = 0.0  # a cancelled query stops at once
    lifecycle.join_running_system = lambda data_dir: None
    with raylite.local(settings=json.loads(sys.argv[1])):
        main(["shell", "shop", "--create"])
