"""Free pages between live allocations go back to the operating system."""

from __future__ import annotations

import os
import platform

from raylite.runtime.platform import machine


def test_freed_pages_inside_the_heap_are_released():
    blocks = [b"x" * size for size in [60_000] * 2000]
    del blocks[::2]
    before = machine.current_machine.resident_bytes(os.getpid())
    machine.current_machine.release_free_heap_pages()
    released = before - machine.current_machine.resident_bytes(os.getpid())
    assert released > 30_000_000 or platform.libc_ver()[0] != "glibc"
