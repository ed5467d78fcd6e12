"""Registers the joblib backend as soon as joblib is imported. joblib has no entry points, and is slow to import."""

from __future__ import annotations

import sys
from collections.abc import Callable, Sequence
from importlib.machinery import ModuleSpec, PathFinder
from types import ModuleType


def install(backend: Callable[..., object]) -> None:
    """Register the backend now if joblib is loaded, and otherwise right after its import."""
    if joblib := sys.modules.get("joblib"):
        joblib.register_parallel_backend("forge", backend)
    else:
        sys.meta_path.insert(0, _Finder(backend))


class _Finder:
    def __init__(self, backend: Callable[..., object]) -> None:
        self._backend = backend

    def find_spec(self, name: str, path: Sequence[str] | None, target: ModuleType | None = None) -> ModuleSpec | None:
        spec = PathFinder.find_spec(name, path, target) if name == "joblib" else None
        if spec is None or spec.loader is None or spec.origin is None:
            return None
        loader = spec.loader
        execute = loader.exec_module

        def execute_and_register(module: ModuleType) -> None:
            execute(module)
            if module.__name__ == name:
                module.register_parallel_backend("forge", self._backend)

        loader.exec_module = execute_and_register  # type: ignore[method-assign]
        return spec
