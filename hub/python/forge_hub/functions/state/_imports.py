"""Records the source of each local module, and its variables, as they are right after its import.

A variable that still matches this *baseline* is left to the worker's own import. So each worker has its own locks,
temporary folders and unseeded generators, and a secret that a module has read stays on this machine.
"""

from __future__ import annotations

import contextlib
import dis
import functools
import os
import sys
import threading
import traceback
import types
from collections.abc import Iterable, Sequence
from dataclasses import dataclass, field
from importlib.machinery import ModuleSpec, PathFinder, SourceFileLoader
from pathlib import Path
from typing import Any

from ...project import _disk, _distributions
from .._replica import ABSENT, read_variable
from . import _code
from ._checksum import Checksum, checksum
from ._comparisons import Comparisons
from ._fingerprint import SCALARS, Fingerprint
from ._source import Source


class Import:
    """One import of a module. Variables are named by paths such as `RATE` and `Model.rate`."""

    def __init__(self, name: str, module: types.ModuleType, text: bytes, history: _History | None = None) -> None:
        self.module = module
        self.name = name
        self.text = text
        #: The module and the classes that it has defined, by path.
        self.owners: dict[str, Any] = {}
        self.baselines: dict[str, Fingerprint] = {}
        #: The checksum of each variable whose baseline is only a sample.
        self._checksums: dict[str, Checksum] = {}
        #: The variables whose recorded initial values a worker would not get by importing the module.
        self._irreproducible: set[str] = set()
        #: The variables that may have been changed before their initial values were recorded.
        self.doubtful: set[str] = set()
        #: If the import was not observed, what had run before the baselines were taken. None once it is reviewed.
        self._history = history
        self._record("", module)

    def _record(self, path: str, owner: Any) -> None:
        self.owners[path] = owner
        for name in _code.variable_names(owner):
            value = read_variable(owner, name)
            inner = f"{path}.{name}" if path else name
            self.baselines[inner] = Fingerprint(value)
            if self.baselines[inner].is_sampled:
                self._checksums[inner] = checksum(value)
            if issubclass(type(value), type) and (value.__module__, value.__qualname__) == (self.name, inner):
                self._record(inner, value)

    @functools.cached_property
    def source(self) -> Source:
        return Source(self.text, self.module.__package__)

    def distrust(self, paths: Iterable[str]) -> None:
        """Have these variables sent to workers, even if they still have their recorded initial values."""
        self._irreproducible.update(paths)

    def is_reproducible(self, path: str) -> bool:
        if history := self._history:
            self._review(history)
            self._history = None
        return self._irreproducible.isdisjoint((path, path.partition(".")[0]))

    def is_pristine(self, path: str) -> bool:
        """Return whether a variable has the value that importing the module gives it."""
        owner, _, name = path.rpartition(".")
        value = read_variable(self.owners[owner], name)
        if not self.is_reproducible(path):
            return False
        if path in self.baselines:
            return self.baselines[path].matches(value)
        is_submodule = value is sys.modules.get(f"{self.name}.{path}", ABSENT)
        is_bookkeeping = name.endswith("__") and name not in _code.variable_names(self.owners[owner])
        return value is ABSENT or is_submodule or is_bookkeeping

    def verify(self, path: str, comparisons: Comparisons) -> bool:
        """Like `is_pristine`, but compare all of a large value."""
        if not self.is_pristine(path):
            return False
        if expected := self._checksums.get(path):
            baseline = self.baselines[path]
            label = f"{self.name}.{path}"
            if not comparisons.verify(baseline, label, lambda: checksum(baseline.value) == expected):
                self.distrust([path])
                return False
            if not expected.is_complete:
                comparisons.incomplete.add(label)
        return True

    def is_patched(self) -> bool:
        """Return whether the edits to the file have been applied without an import, as ``%autoreload`` does."""
        current = Source(_read(self.module), self.module.__package__)
        edited = current.edited_since(self.source) & self.baselines.keys()
        return bool(edited) and not any(map(self.is_pristine, edited))

    def changed_paths(self, comparisons: Comparisons | None = None) -> set[str]:
        """Return the variables that have been changed, added or deleted. Without `comparisons`, use samples."""
        paths = set(self.baselines)
        for path, owner in self.owners.items():
            paths.update(f"{path}.{name}" if path else name for name in _code.variable_names(owner))
        if comparisons:
            return {path for path in paths if not self.verify(path, comparisons)}
        return {path for path in paths if not self.is_pristine(path)}

    def changed_names(self) -> set[str]:
        """Return the module's names that would now give an importer other values than on a worker."""
        changed = {path.rpartition(".")[2] for path in self.changed_paths()}
        return self.source.readers(changed) if changed else changed

    def _review(self, history: _History) -> None:
        """Find what had changed before the baselines were taken, from the source and from the code that had run."""
        literals = self.source.literals()
        # Other loaders, such as pytest's, rewrite code, and their imports can never be observed.
        is_ordinary = type(self.module.__loader__) is SourceFileLoader
        compiled = set(_code.nested(self.source.code))
        called = [_code.names_in(code) for code in compiled if code.co_name in history.read]
        assigned = history.assigned.union(*(names.assigned for names in called))
        read = history.read.union(*(names.globals for names in called))
        self.distrust(path for path in literals if "." not in path and path not in self.baselines)
        for path, baseline in self.baselines.items():
            value = baseline.value
            name = path.rpartition(".")[2]
            if path in literals:
                is_changed = Fingerprint(literals[path]).digest != baseline.digest
            elif type(value) is types.FunctionType and value.__code__.co_filename == self.module.__file__:
                # The file may have been edited.
                is_changed = is_ordinary and value.__code__ not in compiled
            else:
                is_changed = name in assigned or (path == name and not self.source.may_bind(name))
                if is_ordinary and name in read and baseline.shareable and not callable(value):
                    self.doubtful.add(path)
            if is_changed:
                self.distrust([path])


@dataclass(eq=False)
class Epoch:
    """The imports between two reloads. The calls of different epochs never share a worker."""

    number: int = 0
    imports: dict[str, Import] = field(default_factory=dict)
    #: The module and the path of the first variable that held each object after an import, by the object's ID.
    origins: dict[int, tuple[Import, str]] = field(default_factory=dict)

    def add(self, record: Import) -> None:
        self.imports[record.name] = record
        for path, baseline in record.baselines.items():
            if baseline.objects and type(baseline.value) not in (*SCALARS, tuple, frozenset):
                self.origins.setdefault(id(baseline.value), (record, path))

    def sources_by_path(self) -> dict[str, bytes]:
        """Return the source of all modules as it was imported, by the real paths of their files."""
        records = [record for record in list(self.imports.values()) if record.text]
        return {os.path.realpath(str(record.module.__file__)): record.text for record in records}

    def sources(self, modules: Iterable[str], only_edited: bool) -> dict[str, bytes]:
        """Return the source, as it was imported, of these modules and of the local modules that they import."""
        found: dict[str, Import] = {}
        pending = list(modules)
        while pending:
            name = pending.pop()
            if name in self.imports and name not in found:
                found[name] = self.imports[name]
                pending += [*found[name].source.imports, name.rpartition(".")[0]]
        return {
            name: record.text
            for name, record in sorted(found.items())
            if record.text and not (only_edited and record.text == _read(record.module))
        }


class _History:
    """The names that the user's code on the stack, and a notebook's earlier cells, have used so far."""

    def __init__(self) -> None:
        self.read: set[str] = set()
        self.assigned: set[str] = set()
        #: The modules whose top level is still running.
        self.running = {_code.SCRIPT}
        for frame, _ in traceback.walk_stack(sys._getframe()):
            if _code.is_own(frame.f_globals.get("__name__")):
                self._add(frame.f_code, frame.f_lasti)
                if frame.f_code.co_name == "<module>":
                    self.running.add(frame.f_globals["__name__"])
        for cell in getattr(sys.modules[_code.SCRIPT], "_ih", []):
            with contextlib.suppress(SyntaxError, ValueError):
                self._add(compile(cell.partition("import forge_hub")[0], "<cell>", "exec"))

    def _add(self, code: types.CodeType, end: int = sys.maxsize) -> None:
        for step in dis.get_instructions(code):
            if step.offset < end and step.opname == "STORE_ATTR":
                self.assigned.add(step.argval)
            elif step.offset < end and step.opname in ("LOAD_NAME", "LOAD_GLOBAL", "LOAD_ATTR", "LOAD_METHOD"):
                self.read.add(step.argval)


epoch = Epoch()
#: `changes` is set while a thread imports a local module, to what the user had changed in other modules by then.
_importing = threading.local()


def find(name: str) -> Import:
    """Return the import of a local module. If it was not observed, the baselines are taken now."""
    module = sys.modules[name]
    record = epoch.imports.get(name)
    if record is None or record.module is not module:
        record = Import(name, module, _read(module), _History())
        _register(record)
    return record


def unimported_source(name: str) -> Source | None:
    """Return the source of a local module that this process has not imported, without running any of it."""
    package = name.partition(".")[0]
    if name in sys.modules or (package in sys.modules and not _code.is_own(package)):
        return None
    if package in sys.stdlib_module_names or not all(map(str.isidentifier, name.split("."))):
        return None
    for folder in sys.path:
        stem = os.path.abspath(os.path.join(folder, *name.split(".")))
        for path, parent in ((os.path.join(stem, "__init__.py"), name), (f"{stem}.py", name.rpartition(".")[0])):
            if os.path.isfile(path):
                return _parse(path, parent, _disk.stamp(path)) if _code.is_own_file(name, path) else None
    return None


@functools.lru_cache(maxsize=1024)
def _parse(path: str, package: str, _stamp: object) -> Source | None:
    try:
        return Source(Path(path).read_bytes(), package)
    except (OSError, SyntaxError):
        # If the worker imports this file, it reports the error.
        return None


def _read(module: types.ModuleType) -> bytes:
    try:
        return Path(vars(module).get("__file__") or "").read_bytes()
    except OSError:
        return b""


def _may_import(text: bytes, module: str) -> bool:
    """Rule out most modules without parsing the source."""
    return module.rpartition(".")[2].encode() in text or b"from ." in text


def _register(record: Import) -> None:
    global epoch
    if previous := epoch.imports.get(record.name):
        following = Epoch(epoch.number + 1)
        # Other modules keep what they have taken from the previous import, which no worker can repeat.
        stale = {record.name: set(previous.baselines)}
        for other in list(epoch.imports.values()):
            if other is not previous:
                if any(_may_import(other.text, name) for name in stale):
                    derived = other.source.derived(lambda name: stale.get(name, ()))
                    other.distrust(derived)
                    stale[other.name] = other.source.readers(derived | set(previous.baselines))
                following.add(other)
        epoch = following
    epoch.add(record)


class _Loader(SourceFileLoader):
    def exec_module(self, module: types.ModuleType) -> None:
        text = _read(module)
        leftovers = _code.variable_names(module)
        is_outermost = not hasattr(_importing, "changes")
        if is_outermost:
            _importing.changes = {}
        changes = _importing.changes
        for name, other in list(epoch.imports.items()):
            if name not in changes and _may_import(text, name):
                changes[name] = other.changed_names()
        try:
            super().exec_module(module)
        finally:
            if is_outermost:
                del _importing.changes
        record = Import(self.name, module, text)
        record.distrust(name for name in leftovers if not record.source.may_bind(name))
        changes[record.name] = set()
        if any(changes.values()):
            record.distrust(record.source.derived(lambda name: changes.get(name, ())))
            changes[record.name] = record.changed_names()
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


def observe() -> None:
    """Take the baselines of the local modules that are imported already, and of each further one."""
    history = _History()
    for name, module in list(sys.modules.items()):
        if type(module) is types.ModuleType and _code.is_own(name) and module.__name__ not in history.running:
            epoch.add(Import(name, module, _read(module), history))
    sys.meta_path.insert(sys.meta_path.index(PathFinder) if PathFinder in sys.meta_path else 0, _Finder())
