"""The command line, `raylite`."""

import sys
from importlib import import_module

from raylite.protocol.errors import Error

try:
    import_module("raylite.runtime.platform")
except Error as error:  # the platform is not supported, and a traceback would hide the message
    sys.exit(str(error))
