"""Records the source of each local module, and its variables, as they are right after its import.

A variable that still matches this *baseline* is left to the worker's own import. So each worker has its own locks,
temporary folders and unseeded generators, and a secret that a module has read stays on this machine.

A variable's *owner* is its module or class. Its `Key` is ``((module, path), name)``, where the path is the qualified
name of the class, or "" for the module itself. An *epoch* lasts until any local module is reloaded.
"""

from __future__ import annotations

import contextlib
import functools
import importlib.util
import os
import sys
import types
import warnings
from collections.abc import Callable, Iterable
from dataclasses import dataclass, field
from importlib.machinery import PathFinder
from pathlib import Path
from typing import Any

from ...project._imports import imports_within
from .._replica import ABSENT, Key, plain_hash, read_variable
from . import _code, _user_code
from ._digest import HINT_BYTES_MIN, IMMUTABLE, SMALL_BYTES_MAX, Digest, digest


class Import:
    """The record of one import of a local module: its source, and the baselines of its variables."""

    def __init__(self, name: str, module: types.ModuleType, source: bytes) -> None:
        self.module = module
        self.name = name
        self.source = source
        #: The module and the classes that it has defined, by qualified name.
        self.owners: dict[str, Any] = {}
        #: Each variable's object, with its digest if it could change.
        self.baselines: dict[Key, tuple[Any, Digest | None]] = {}
        #: Hashes of the variables, with which a worker checks that its import has produced the same values.
        self.hashes: dict[Key, str] = {}
        self._record("", module)

    def _record(self, path: str, owner: Any) -> None:
        """Take the baselines of the module or of the class at `path`, and of the classes that it defines."""
        self.owners[path] = owner
        for name in _code.variable_names(owner):
            value = read_variable(owner, name)
            self._take_baseline(((self.name, path), name), value)
            qualified_name = f"{path}.{name}" if path else name
            if issubclass(type(value), type) and (value.__module__, value.__qualname__) == (self.name, qualified_name):
                self._record(qualified_name, value)

    def _take_baseline(self, key: Key, value: Any) -> None:
        """Record a variable as it is now: for this process to notice changes, and for workers to check their import."""
        baseline_digest = _baseline_digest(value)
        self.baselines[key] = (value, baseline_digest)
        is_small = baseline_digest.bytes <= SMALL_BYTES_MAX if baseline_digest else _changes_only_by_assignment(value)
        if not is_small or _code.is_library_code(value):
            return
        if value_hash := plain_hash(value, _is_local_module):
            self.hashes[key] = value_hash

    def current_value(self, key: Key) -> Any:
        (_, path), name = key
        return read_variable(self.owners[path], name)

    @functools.cached_property
    def code(self) -> types.CodeType:
        with warnings.catch_warnings(), contextlib.suppress(SyntaxError, ValueError):
            warnings.simplefilter("ignore")
            return compile(self.source, "<module>", "exec", dont_inherit=True)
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

    @functools.cached_property
    def large_variables(self) -> set[Key]:
        return {key for key, (_, each) in self.baselines.items() if each and each.bytes >= HINT_BYTES_MIN}

    def changes(self) -> dict[Key, Any]:
        """Return the variables that have been assigned, changed or deleted since the import."""
        changed = {}
        for key, (original, original_digest) in self.baselines.items():
            value = self.current_value(key)
            if value is not original or (original_digest and digest(value) != original_digest):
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

    def forget_reload_leftovers(self, before: dict[str, Any]) -> None:
        """Drop the baselines of the variables that survived a reload although the new source does not mention them.

        A worker's fresh import lacks such variables. `before` has the module's variables from before the reload.
        """
        for name, value in before.items():
            if read_variable(self.module, name) is value and name not in self.code.co_names:
                del self.baselines[(self.name, ""), name]
                self.owners.pop(name, None)
        # Drop the attributes of leftover classes too.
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
    #: The digest of each object after the first import that held it, by the object's ID.
    first_digests: dict[int, Digest] = field(default_factory=dict)

    def add(self, record: Import) -> None:
        """Add an import, and note which of its objects a pickle can refer to instead of copying them."""
        self.imports[record.name] = record
        for key, (value, baseline) in record.baselines.items():
            # Library code is pickled by its name in the library, so a worker need not import this module for it.
            if not baseline or _code.is_library_code(value):
                continue
            self.first_digests.setdefault(id(value), baseline)
            # Workers check only small values against this process's import, so a large one is copied.
            if baseline.bytes <= SMALL_BYTES_MAX and type(value) not in (tuple, frozenset):
                self.origins.setdefault(id(value), key)

    def reachable(self, modules: Iterable[str]) -> list[Import]:
        """Return the records of the local modules among `modules`, their packages and their transitive imports."""
        seen = set()
        pending = list(modules)
        while pending:
            name = pending.pop()
            if name not in seen:
                seen.add(name)
                pending.append(name.rpartition(".")[0])  # The module's package.
                if name in self.imports:
                    pending += self.imports[name].imports
        return [record for name, record in list(self.imports.items()) if name in seen]

    def sources_by_path(self) -> dict[str, bytes]:
        """Return the source of all modules as it was imported, by the real paths of their files."""
        records = [record for record in list(self.imports.values()) if record.source]
        return {os.path.realpath(str(record.module.__file__)): record.source for record in records}

    def sources(self, modules: Iterable[str], only_edited: bool) -> dict[str, bytes]:
        """Return the source, as it was imported, of these modules and of the local modules that they import."""
        return {
            record.name: record.source
            for record in self.reachable(modules)
            if record.source and not (only_edited and record.source == _read_source(record.module))
        }


epoch = Epoch()


def _changes_only_by_assignment(value: Any) -> bool:
    return type(value) in IMMUTABLE or issubclass(type(value), (type, types.ModuleType))


def _baseline_digest(value: Any) -> Digest | None:
    """Return the digest by which a change inside a value is noticed, or None if none is needed or possible."""
    if _changes_only_by_assignment(value):
        return None
    # Workers get the object as an earlier import made it, whatever has happened to it since.
    return epoch.first_digests.get(id(value)) or digest(value)


def _is_local_module(name: str) -> bool:
    return name != _user_code.SCRIPT and _user_code.is_user_module(name)


def find(name: str) -> Import:
    """Return the import of a local module. If it was not observed, the baselines are taken now."""
    module = sys.modules[name]
    record = epoch.imports.get(name)
    if record is None or record.module is not module:
        record = Import(name, module, _read_source(module))
        _register(record)
    return record


def _read_source(module: types.ModuleType) -> bytes:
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
    next_epoch = Epoch(epoch.number + 1)
    old_code_ids = {id(value) for value, _ in replaced.baselines.values() if callable(value)}
    for other in list(epoch.imports.values()):
        if other is replaced:
            continue
        # Another module may still hold old functions and classes of the reloaded module, which no worker can import.
        # Without a baseline, those variables count as changed, and so they are sent.
        for key, (value, _) in list(other.baselines.items()):
            if id(value) in old_code_ids and getattr(value, "__module__", None) == replaced.name:
                del other.baselines[key]
        next_epoch.add(other)
    return next_epoch


def execute_and_record(name: str, module: types.ModuleType, execute: Callable[[types.ModuleType], None]) -> None:
    """Run a module's source with `execute`, and then take its baselines."""
    source = _read_source(module)
    before = {variable: vars(module)[variable] for variable in _code.variable_names(module)}
    execute(module)
    record = Import(name, module, source)
    record.forget_reload_leftovers(before)
    _register(record)


def is_unimported_local(name: str) -> bool:
    """Return whether this names a local module that has not been imported yet."""
    if name in sys.modules or not name:
        return False
    package = name.rpartition(".")[0]
    if not package:
        spec = PathFinder.find_spec(name)
    elif _user_code.is_user_module(package):
        spec = PathFinder.find_spec(name, vars(sys.modules[package]).get("__path__", ()))
    else:
        # Searching the package would import it, so the answer for the package has to do.
        return is_unimported_local(package)
    if spec is None:
        return False
    paths = spec.submodule_search_locations or [str(spec.origin)]
    return any(_user_code.is_user_file(name, path) for path in paths)


def may_reach(modules: set[str], imports_dynamically: bool) -> list[Import]:
    """Return the local modules that code can reach if it imports `modules`, or all of them if that is uncertain."""
    for name in sorted(modules):
        if _is_local_module(name):
            find(name)  # Adds the module to the epoch if it is missing.
    records = epoch.reachable(modules)
    imports_dynamically = imports_dynamically or any(record.imports_dynamically for record in records)
    mentioned = modules.union(*(record.imports for record in records))
    # A module that has not been imported yet has no record, so what it imports is unknown.
    if imports_dynamically or any(map(is_unimported_local, mentioned)):
        return list(epoch.imports.values())
    return records
