"""The exit statuses of commands and of the shell."""

from typing import Final

FAILED: Final = 1
REFUSED: Final = 3
