"""As `sitecustomize`, gives raylite's modules the standard library of Windows. Other packages keep the real one."""

import asyncio
import builtins
import json
import os

MISSING_MODULES, MISSING_NAMES = json.loads(os.environ["WINDOWS_LACKS"])
REPLACED = {"sys": {"platform": "win32"}, "os": {"name": "nt", "O_BINARY": 0}}
real_import = builtins.__import__


class WindowsModule:
    def __init__(self, module):
        vars(self).update(REPLACED.get(module.__name__, {}), _module=module)

    def __getattr__(self, name):
        if name in MISSING_NAMES[self._module.__name__]:
            raise AttributeError(f"Windows has no {self._module.__name__}.{name}")
        return getattr(self._module, name)

    def __setattr__(self, name, value):
        setattr(self._module, name, value)


def import_like_windows(name, globals=None, locals=None, fromlist=(), level=0):
    # An import by C code has the globals of its Python caller, and an empty list.
    if fromlist != [] and (globals or {}).get("__name__", "").startswith("raylite"):
        if name in MISSING_MODULES:
            raise ModuleNotFoundError(f"Windows has no {name}")
        if name in MISSING_NAMES:
            return WindowsModule(real_import(name))
    return real_import(name, globals, locals, fromlist, level)


asyncio.ProactorEventLoop = asyncio.SelectorEventLoop
builtins.__import__ = import_like_windows
