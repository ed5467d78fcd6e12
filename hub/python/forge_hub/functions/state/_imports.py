"""Records the source of each local module, and its variables, as they are right after its import.

A variable that still matches this *baseline* is left to the worker's own import. So each worker has its own locks,
temporary folders and unseeded generators, and a secret that a module has read stays on this machine.
"""

from __future__ import annotations

import contextlib
import functools
import importlib.util
import inspect
import os
import sys
import traceback
import types
import warnings
import weakref
from collections.abc import Iterable, Sequence
from dataclasses import dataclass, field
from importlib.machinery import ModuleSpec, PathFinder, SourceFileLoader
from pathlib import Path
from typing import Any

from ...project import _distributions
from ...project._imports import imports_within
from .._replica import ABSENT, Key, module_of, plain_hash, read_variable
from . import _code
from ._digest import IMMUTABLE, Digest, digest


class Import:
    """One import of a module."""

    def __init__(self, name: str, module: types.ModuleType, text: bytes) -> None:
        self.module = module
        self.name = name
        self.text = text
        #: The module and the classes that it has defined, by qualified name.
        self.owners: dict[str, Any] = {}
        #: Each variable's object, with its digest if it is small and could change.
        self.baselines: dict[Key, tuple[Any, Digest | None]] = {}
        #: The hashes with which a worker compares its own import.
        self.hashes: dict[Key, str] = {}
        self._record("", module)

    def _record(self, path: str, owner: Any) -> None:
        """Take the baselines of the module or of the class at `path`, and of the classes that it defines."""
        self.owners[path] = owner
        for name in _code.variable_names(owner):
            value = read_variable(owner, name)
            self._take_baseline(((self.name, path), name), value)
            inner = f"{path}.{name}" if path else name
            if issubclass(type(value), type) and (value.__module__, value.__qualname__) == (self.name, inner):
                self._record(inner, value)

    def _take_baseline(self, key: Key, value: Any) -> None:
        """Record a variable as it is now: for this process to notice changes, and for workers to check their import."""
        baseline_digest = _baseline_digest(value)
        self.baselines[key] = (value, baseline_digest)
        is_too_large = baseline_digest is None and not _is_fixed(value)
        if not is_too_large and not _is_library_code(value) and (plain := plain_hash(value, _is_own_module)):
            self.hashes[key] = plain

    def current_value(self, key: Key) -> Any:
        (_, path), name = key
        return read_variable(self.owners[path], name)

    @functools.cached_property
    def code(self) -> types.CodeType:
        with warnings.catch_warnings(), contextlib.suppress(SyntaxError, ValueError):
            warnings.simplefilter("ignore")
            return compile(self.text, "<module>", "exec", dont_inherit=True)
        return compile("", "<module>", "exec")

    @functools.cached_property
    def imports(self) -> set[str]:
        """The full names of the modules that the source may import."""
        names = set()
        for name in imports_within(self.code):
            with contextlib.suppress(ImportError):
                names.add(importlib.util.resolve_name(name, self.module.__package__))
        return names

    @functools.cached_property
    def imports_dynamically(self) -> bool:
        return _code.imports_dynamically(self.code)

    def changes(self) -> dict[Key, Any]:
        """Return the variables that have been assigned, changed or deleted since the import."""
        changed = {}
        for key, (original, expected) in self.baselines.items():
            value = self.current_value(key)
            if value is not original or (expected and digest(value) != expected):
                changed[key] = value
        return changed | self._new_variables()

    def _new_variables(self) -> dict[Key, Any]:
        """Return the variables that did not exist after the import, except the submodules that Python has added."""
        added = {}
        for path, owner in self.owners.items():
            for name in _code.variable_names(owner):
                key = ((self.name, path), name)
                if key in self.baselines:
                    continue
                value = read_variable(owner, name)
                if value is not sys.modules.get(f"{self.name}.{name}", ABSENT):
                    added[key] = value
        return added

    def forget_leftovers(self, before: dict[str, Any]) -> None:
        """Drop the baselines of the variables that a reload has merely kept from `before`, since workers lack them."""
        for name, value in before.items():
            if read_variable(self.module, name) is value and name not in self.code.co_names:
                del self.baselines[(self.name, ""), name]
                self.owners.pop(name, None)
        for key in list(self.baselines):
            (_, path), _ = key
            if path not in self.owners:
                del self.baselines[key]
        self.hashes = {key: each for key, each in self.hashes.items() if key in self.baselines}


@dataclass(eq=False)
class Epoch:
    """The imports between two reloads. The calls of different epochs never share a worker."""

    number: int = 0
    imports: dict[str, Import] = field(default_factory=dict)
    #: The first variable that held each small object after an import, by the object's ID.
    origins: dict[int, Key] = field(default_factory=dict)

    def add(self, record: Import) -> None:
        """Add an import, and note which of its objects a pickle can refer to instead of copying them."""
        self.imports[record.name] = record
        for key, (value, small_digest) in record.baselines.items():
            # A library's function has a name of its own, which needs no import of this module.
            if small_digest and not _is_library_code(value) and type(value) not in (tuple, frozenset):
                self.origins.setdefault(id(value), key)

    def reachable(self, modules: Iterable[str]) -> list[Import]:
        """Return the local ones among these modules, their packages and all that they import."""
        seen = set()
        pending = list(modules)
        while pending:
            name = pending.pop()
            if name not in seen:
                seen.add(name)
                pending.append(name.rpartition(".")[0])
                if name in self.imports:
                    pending += self.imports[name].imports
        return [record for name, record in list(self.imports.items()) if name in seen]

    def sources_by_path(self) -> dict[str, bytes]:
        """Return the source of all modules as it was imported, by the real paths of their files."""
        records = [record for record in list(self.imports.values()) if record.text]
        return {os.path.realpath(str(record.module.__file__)): record.text for record in records}

    def sources(self, modules: Iterable[str], only_edited: bool) -> dict[str, bytes]:
        """Return the source, as it was imported, of these modules and of the local modules that they import."""
        return {
            record.name: record.text
            for record in self.reachable(modules)
            if record.text and not (only_edited and record.text == _read(record.module))
        }


epoch = Epoch()


def _is_fixed(value: Any) -> bool:
    """Return whether a variable with this value can change only by assignment."""
    return type(value) in IMMUTABLE or issubclass(type(value), (type, types.ModuleType))


def _is_library_code(value: Any) -> bool:
    return _code.is_global(value) and not _code.is_own(value.__module__)


def _baseline_digest(value: Any) -> Digest | None:
    """Return the digest by which a change inside a value is noticed, or None if it is fixed or too large."""
    if origin := epoch.origins.get(id(value)):
        # Workers get the object as an earlier import made it, whatever has happened to it since.
        _, original_digest = epoch.imports[module_of(origin)].baselines[origin]
        return original_digest
    return None if _is_fixed(value) else digest(value)


def _is_own_module(name: str) -> bool:
    return name != _code.SCRIPT and _code.is_own(name)


def find(name: str) -> Import:
    """Return the import of a local module. If it was not observed, the baselines are taken now."""
    module = sys.modules[name]
    record = epoch.imports.get(name)
    if record is None or record.module is not module:
        record = Import(name, module, _read(module))
        _register(record)
    return record


def _read(module: types.ModuleType) -> bytes:
    try:
        return Path(vars(module).get("__file__") or "").read_bytes()
    except OSError:
        return b""


def _register(record: Import) -> None:
    """Add an import to the current epoch or, if it is a reload, to a new one."""
    global epoch
    if previous := epoch.imports.get(record.name):
        epoch = _epoch_without(previous)
    epoch.add(record)


def _epoch_without(replaced: Import) -> Epoch:
    """Return the next epoch, which has all current imports except one that a reload has `replaced`."""
    following = Epoch(epoch.number + 1)
    old_code = {id(value) for value, _ in replaced.baselines.values() if callable(value)}
    for other in list(epoch.imports.values()):
        if other is replaced:
            continue
        # Other modules may still hold its old functions and classes, which no worker can import. Without a baseline,
        # they count as changes, and are sent.
        for key, (value, _) in list(other.baselines.items()):
            if id(value) in old_code and getattr(value, "__module__", None) == replaced.name:
                del other.baselines[key]
        following.add(other)
    return following


class _Loader(SourceFileLoader):
    def exec_module(self, module: types.ModuleType) -> None:
        """Run a module's source, and then take its baselines."""
        text = _read(module)
        before = {name: vars(module)[name] for name in _code.variable_names(module)}
        super().exec_module(module)
        record = Import(self.name, module, text)
        record.forget_leftovers(before)
        _register(record)


class _Finder:
    """Finds modules as the finders after it do, and gives the local ones a `_Loader`."""

    def find_spec(self, name: str, path: Sequence[str] | None, target: Any = None) -> ModuleSpec | None:
        for finder in sys.meta_path[sys.meta_path.index(self) + 1 :]:
            spec = finder.find_spec(name, path, target) if hasattr(finder, "find_spec") else None
            if spec is not None:
                _distributions.note_import(name)
                if type(spec.loader) is SourceFileLoader and _code.is_own_file(name, spec.loader.path):
                    spec.loader = _Loader(name, spec.loader.path)
                return spec
        return None


def is_importable(name: str) -> bool:
    """Return whether this names a local module that has not been imported yet."""
    if name in sys.modules or not name:
        return False
    package = name.rpartition(".")[0]
    if not package:
        spec = PathFinder.find_spec(name)
    elif _code.is_own(package):
        spec = PathFinder.find_spec(name, vars(sys.modules[package]).get("__path__", ()))
    else:
        return is_importable(package)
    return spec is not None and any(
        _code.is_own_file(name, path) for path in spec.submodule_search_locations or [str(spec.origin)]
    )


def may_reach(modules: set[str], imports_dynamically: bool) -> list[Import]:
    """Return the local modules that code which imports `modules` may use: all of them, if its imports do not tell."""
    for name in sorted(modules):
        if _is_own_module(name):
            find(name)
    records = epoch.reachable(modules)
    imports_dynamically = imports_dynamically or any(record.imports_dynamically for record in records)
    # What a module imports is known only once it has been imported itself.
    if imports_dynamically or any(map(is_importable, modules.union(*(record.imports for record in records)))):
        return list(epoch.imports.values())
    return records


def _add_unobserved(name: str) -> None:
    if name not in epoch.imports and _code.is_own(name):
        find(name)


def observe() -> None:
    """Take the baselines of the local modules that are imported already, and of each further one."""
    frames = [frame for frame, _ in traceback.walk_stack(inspect.currentframe()) if frame.f_code.co_name == "<module>"]
    running = {frame.f_globals.get("__name__"): frame.f_code for frame in frames}
    for name, module in list(sys.modules.items()):
        if type(module) is not types.ModuleType or module is sys.modules[_code.SCRIPT]:
            continue
        if name in running:
            # This module is importing us. Python drops its code when that import ends.
            weakref.finalize(running[name], _add_unobserved, name).atexit = False
        else:
            _add_unobserved(name)
    sys.meta_path.insert(sys.meta_path.index(PathFinder) if PathFinder in sys.meta_path else 0, _Finder())
