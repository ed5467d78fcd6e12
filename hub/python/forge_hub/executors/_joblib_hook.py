"""Registers the joblib backend as soon as joblib is imported. joblib has no entry points, and is slow to import."""

from __future__ import annotations

import sys
from collections.abc import Callable, Sequence
from importlib.machinery import ModuleSpec, PathFinder
from types import ModuleType
from typing import Any


def install(default_client: Callable[[], Any]) -> None:
    """Register the backend now if joblib is loaded, and otherwise right after its import."""
    if joblib := sys.modules.get("joblib"):
        _register(joblib, default_client)
    else:
        sys.meta_path.insert(0, _Finder(default_client))


def _register(joblib: ModuleType, default_client: Callable[[], Any]) -> None:
    def backend(client: Any = None, **options: Any) -> Any:
        from ._joblib import Backend

        return Backend(client or default_client(), **options)

    joblib.register_parallel_backend("forge", backend)


class _Finder:
    def __init__(self, default_client: Callable[[], Any]) -> None:
        self._default_client = default_client

    def find_spec(self, name: str, path: Sequence[str] | None, target: ModuleType | None = None) -> ModuleSpec | None:
        spec = PathFinder.find_spec(name, path, target) if name == "joblib" else None
        if spec is None or spec.origin is None:
            return None
        loader: Any = spec.loader
        execute = loader.exec_module

        def execute_and_register(module: ModuleType) -> None:
            execute(module)
            if module.__name__ == name:
                _register(module, self._default_client)

        loader.exec_module = execute_and_register
        return spec
