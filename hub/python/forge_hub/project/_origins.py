"""Where modules come from, and when they were imported. `import forge_hub` loads this, so it imports little."""

import contextlib
import os
import sys
import time

_STANDARD_LIBRARY = (os.path.dirname(contextlib.__file__) + os.sep, os.path.join(sys.base_exec_prefix, "DLLs", ""))

#: When each top-level module was last imported. For those that precede `forge_hub`, this is an upper bound.
import_times = {name: time.time() for name in list(sys.modules) if "." not in name}


def note_import(name: str) -> None:
    """Record that a module is about to be imported or reloaded."""
    if "." not in name:
        import_times[name] = time.time()


def is_installed(path: str) -> bool:
    """Return whether a path lies where installers put packages."""
    return not {"site-packages", "dist-packages"}.isdisjoint(path.replace(os.sep, "/").split("/"))


def is_local(path: str) -> bool:
    """Return whether a module's file is the user's own."""
    return not (is_installed(path) or path.startswith(_STANDARD_LIBRARY) or "/lib-dynload/" in path)
