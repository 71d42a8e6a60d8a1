"""Digests and error translation for the temporary files of imports and exports, on both client and server."""

from __future__ import annotations

import contextlib
import errno
from collections.abc import Callable, Generator
from hashlib import sha256
from pathlib import Path
from typing import Final

from raylite.protocol.errors import StorageFull, Unreachable
from raylite.runtime.platform.machine import describe_exception

NO_SPACE_ERRNOS: Final = frozenset((errno.ENOSPC, errno.EDQUOT, errno.EFBIG))
"""The error numbers for a full disk, an exceeded quota and the file size limit."""
_READ_BLOCK_BYTES: Final = 1 << 20


@contextlib.contextmanager
def translate_temp_file_os_errors(path: Path) -> Generator[None]:
    """Convert an `OSError` on the temporary file of an import or export into a raylite error.

    A lack of disk space becomes `StorageFull`. Any other `OSError` becomes `Unreachable`.
    """
    try:
        yield
    except OSError as error:
        cause = describe_exception(error, str(path))
        if error.errno in NO_SPACE_ERRNOS:
            raise StorageFull(str(path), cause) from error
        raise Unreachable(str(path), f"temporary storage for an import or export failed: {cause}") from error


def compute_file_digest(path: Path, check: Callable[[], None]) -> str:
    """Return a file's SHA-256 digest in hexadecimal. `check` is called between blocks and may raise.

    This blocks while it reads the file.
    """
    digest = sha256()  # most processors compute it in hardware
    with path.open("rb", buffering=0) as file:
        while block := file.read(_READ_BLOCK_BYTES):
            digest.update(block)
            check()
    return digest.hexdigest()
