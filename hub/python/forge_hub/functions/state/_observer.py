"""The import hook that has the baselines of each local module taken right after its import.

`import forge_hub` installs it. The code that takes baselines is slow to load, so that waits for the first local module.
"""

from __future__ import annotations

import sys
import types
import weakref
from collections.abc import Sequence
from importlib.machinery import ModuleSpec, PathFinder, SourceFileLoader

from ...project._origins import note_import
from ._user_code import SCRIPT, is_user_file, is_user_module


class _Loader(SourceFileLoader):
    def exec_module(self, module: types.ModuleType) -> None:
        from . import _imports

        _imports.execute_and_record(self.name, module, super().exec_module)


class _Finder:
    """Finds modules as the finders after it do, and gives the local ones a `_Loader`."""

    def find_spec(
        self, name: str, path: Sequence[str] | None, target: types.ModuleType | None = None
    ) -> ModuleSpec | None:
        for finder in sys.meta_path[sys.meta_path.index(self) + 1 :]:
            spec = finder.find_spec(name, path, target) if hasattr(finder, "find_spec") else None
            if spec is not None:
                note_import(name)
                if type(spec.loader) is SourceFileLoader and is_user_file(name, spec.loader.path):
                    spec.loader = _Loader(name, spec.loader.path)
                return spec
        return None


def _add_unobserved(name: str) -> None:
    if is_user_module(name):
        from . import _imports

        if name not in _imports.epoch.imports:
            _imports.find(name)


def _running_modules() -> dict[object, types.CodeType]:
    """Return the code of each module whose top level is running in this thread, by the module's name."""
    running = {}
    frame: types.FrameType | None = sys._getframe()
    while frame:
        if frame.f_code.co_name == "<module>":
            running[frame.f_globals.get("__name__")] = frame.f_code
        frame = frame.f_back
    return running


def observe() -> None:
    """Take the baselines of the local modules that are imported already, and install the hook for later imports."""
    being_imported = _running_modules()
    for name, module in list(sys.modules.items()):
        if type(module) is not types.ModuleType or module is sys.modules[SCRIPT]:
            continue
        if name in being_imported:
            # The module's top level is still running. Take its baselines when that ends and Python frees its code.
            weakref.finalize(being_imported[name], _add_unobserved, name).atexit = False
        else:
            _add_unobserved(name)
    position = sys.meta_path.index(PathFinder) if PathFinder in sys.meta_path else 0
    sys.meta_path.insert(position, _Finder())
