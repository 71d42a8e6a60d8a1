"""The exit statuses of commands and of the shell."""

from typing import Final

EXIT_FAILED: Final = 1
EXIT_INVALID_REQUEST: Final = 3
