"""Distinguishes the user's own modules from installed modules.

Only installed modules can be expected on the primary's node.
"""

from __future__ import annotations

import sys
import sysconfig
from functools import lru_cache
from pathlib import Path
from types import ModuleType
from typing import Final

_SITE_PACKAGES_FOLDER_NAMES: Final = frozenset(("site-packages", "dist-packages"))
_SOURCE_FILE_CACHE_SIZE: Final = 4096


def is_user_module(module: ModuleType) -> bool:
    """Return whether a module is `__main__`, or Python source outside the standard library and installed packages."""
    name = module.__name__
    file = vars(module).get("__file__")
    if name == "__main__":
        return True
    return isinstance(file, str) and name.partition(".")[0] != "raylite" and _is_user_source_file(file)


def defining_module(defined: object) -> ModuleType | None:
    """Return the imported module that defines a function or class."""
    module = sys.modules.get(getattr(defined, "__module__", None) or "")
    return module if isinstance(module, ModuleType) else None


@lru_cache(_SOURCE_FILE_CACHE_SIZE)
def _is_user_source_file(file: str) -> bool:
    path = Path(file)
    if path.suffix != ".py" or _SITE_PACKAGES_FOLDER_NAMES.intersection(path.parts):
        return False
    return not path.resolve().is_relative_to(Path(sysconfig.get_path("stdlib")).resolve())
