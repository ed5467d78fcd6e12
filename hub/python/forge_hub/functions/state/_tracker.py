"""Finds the variables that a call can reach, and takes a snapshot of their versions.

The rule: a call sees the user's own code, and the variables that this code uses, as they were when it was submitted.
`_variables` numbers the versions. On a worker, `_replica` installs those that differ from what it installed last, so
what an initializer or a call has set stays until the client changes that variable.
"""

from __future__ import annotations

import dataclasses
import os
import sys
import threading
import types
import weakref
from collections import deque
from collections.abc import Callable
from typing import Any

from ...errors import UnpicklableError, warn
from ...files._inputs import Inputs
from ...files._spool import Spool
from .. import _replica
from .._pickling import Packed, Pickler, Snapshot
from . import _code, _imports, _reflection
from ._code import SCRIPT, Uses
from ._comparisons import Comparisons
from ._source import absolute
from ._variables import Owner, Value, Variable, Variables

#: How many different functions an executor can alternate between without searching their code again.
SEARCHES_MAX = 64
_IPYTHON_NAMES = ("In", "Out", "exit", "quit", "get_ipython", "open")

#: The versions of variables are tracked for the whole process, because its jobs share workers.
_variables = Variables()
_lock = threading.RLock()


def _renew_lock() -> None:
    global _lock
    _lock = threading.RLock()


if hasattr(os, "register_at_fork"):
    os.register_at_fork(after_in_child=_renew_lock)


def _current() -> Variables:
    global _variables
    if _variables.epoch is not _imports.epoch:
        _variables = Variables()
    return _variables


class Tracker:
    """Takes the snapshots of one job or one executor, and adds the modules that they need to `imported`.

    Attributes
    ----------
    tracks_script : bool
        False to copy the script's globals with each call, as loky does. Cached functions still keep their caches.
    """

    def __init__(self, imported: set[str], inputs: Inputs) -> None:
        self.tracks_script = True
        self.imported = imported
        self.inputs = inputs
        self.comparisons = Comparisons(inputs)
        #: The user's classes that the calls can reach, and whose instances they thus may return.
        self.classes: weakref.WeakSet[type] = weakref.WeakSet()
        self._searches: dict[tuple[Any, ...], tuple[_Search, Snapshot]] = {}
        #: The variables that the initializer or a call assigns, and which workers thus can do without.
        self._assigned: set[_replica.Key] = set()
        #: The topic and the variable of each warning that has been issued.
        self._warned: set[tuple[str, str]] = set()

    def snapshot(self, uses: Uses, may_have_changed: bool = True) -> Snapshot | None:
        """Return the state that some code needs, if any. Raises `UnpicklableError` for a variable of the script."""
        key = uses.key()
        if not key:
            return None
        with _lock:
            if may_have_changed:
                self.comparisons.start_submission()
            known = self._searches.get(key)
            if known and (not may_have_changed or known[0].is_current()):
                snapshot = known[1]
            else:
                snapshot = self._take_snapshot(uses)
            self._report_incomplete()
            return snapshot

    def _take_snapshot(self, uses: Uses) -> Snapshot:
        _current().release()
        search = _Search(self, uses)
        self._report(search)
        snapshot = self._pack(search)
        if len(self._searches) >= SEARCHES_MAX:
            del self._searches[next(iter(self._searches))]
        self._searches[uses.key()] = (search, snapshot)
        return snapshot

    def _warn_once(self, topic: str, label: str, message: str) -> None:
        if (topic, label) not in self._warned:
            # If a filter turns the warning into an error, the next call has to raise it too.
            warn(message)
            self._warned.add((topic, label))

    def _report_incomplete(self) -> None:
        for label in sorted(self.comparisons.incomplete):
            problem = "is too large to compare for each call, so calls may miss changes that you make to it in place"
            fix = "assign a new object to change it, or share it with `hub.put`"
            self._warn_once("incomplete", label, f"`{label}` {problem}; {fix}")

    def _report(self, search: _Search) -> None:
        self._assigned |= search.assigned
        self._report_unnamed(search)
        for variable in search.found:
            problem = variable.problem
            if isinstance(problem, UnpicklableError):
                is_needed = variable in search.named and variable.key not in self._assigned
                if is_needed and not variable.owner.record:
                    variable.forget()
                    raise problem
                problem = f"cannot be pickled ({problem.__cause__ or problem})"
            if problem:
                effect = "workers keep their own value, if they have one"
                self._warn_once("unsent", variable.label, f"`{variable.label}` {problem}; {effect}")

    def _report_unnamed(self, search: _Search) -> None:
        """Warn about the script's data that travels only because code computes names. It may be secret, or large."""
        unnamed = [each for each in search.found if each.owner.key == (SCRIPT, "") and each not in search.named]
        sent = [each for each in unnamed if each.copy and each.owner in search.listed]
        names = [each.name for each in sent if not (callable(each.read()) or type(each.read()) is types.ModuleType)]
        if names:
            cause = "the code can compute names, as with `eval` or `globals()`"
            fix = "to avoid that, use `ast.literal_eval` or a dictionary"
            effect = f"all variables of the script are sent, including {', '.join(names):.300}"
            self._warn_once("unnamed", SCRIPT, f"{cause}, so {effect}; {fix}")

    def _pack(self, search: _Search) -> Snapshot:
        modules = sorted({owner.key[0] for owner in search.owners if owner.record})
        self.imported.update(modules, *(value.imported for value in search.values))
        self.classes.update(owner.obj for owner in search.owners if owner.key[1])
        # Unpickling an instance can run the user's code, which needs the variables that were found after it.
        ordered = sorted(reversed(search.found), key=_has_instances)
        listed = [owner.key for owner in search.owners if owner in search.listed]
        listed += [(record.name, path) for record in search.changes for path in record.owners]
        caches = [*filter(_is_cache, ordered), *search.loadable_caches]
        contents = {
            "modules": modules,
            "classes": [owner.key for owner in search.owners if owner.definition],
            "listed": listed,
            "versions": {variable.key: variable.version for variable in ordered},
            "caches": {variable.key: self._cache_version(variable) for variable in caches},
            "subclasses": {owner.key: _replica.subclass_names(owner.obj) for owner in search.subclasses},
        }
        packed = Pickler(Spool(), set()).pack(contents, "the snapshot")
        for value in search.values:
            packed.refs |= value.packed.refs
            packed.jobs |= value.packed.jobs
        return Snapshot(packed, {value.version: value.packed for value in search.values})

    def _cache_version(self, variable: Variable) -> list[str]:
        """Return the versions of the variables that a cached function's results may depend on."""
        found = _Search(self, variable.uses()).found
        return sorted(each.copy.value.version for each in found if each.copy)


def _has_instances(variable: Variable) -> bool:
    obj = variable.read()
    is_code = issubclass(type(obj), (type, *_code.METHOD_TYPES))
    return not is_code and bool(variable.copy and variable.copy.value.uses.key())


def _is_cache(variable: Variable) -> bool:
    obj = variable.read()
    if type(obj) in (staticmethod, classmethod):
        obj = obj.__func__
    return type(obj) is _code.CachedFunction or _code.is_jitted(obj)


class CallPickler(Pickler):
    """Pickles calls, which refer to the user's code and come with a snapshot of it."""

    def __init__(self, spool: Spool, tracker: Tracker, reduce: Callable[[Any], Any] | None = None) -> None:
        super().__init__(spool, tracker.imported, tracker.inputs, reduce)
        self._tracker = tracker

    def pack_call(self, value: Any, what: str, may_have_changed: bool = True) -> Packed:
        packed = self.pack(value, what)
        uses = self.uses
        if not self._tracker.tracks_script:
            uses = dataclasses.replace(uses, classes={kind: None for kind in uses.classes if kind.__module__ != SCRIPT})
        packed.snapshot = self._tracker.snapshot(uses, may_have_changed)
        packed.epoch = _imports.epoch
        if packed.snapshot:
            packed.jobs |= packed.snapshot.packed.jobs
        return packed

    def reducer_override(self, obj: Any) -> Any:
        if _reflection.is_loader(obj):
            self.uses.has_loader = True
        if type(obj) is object:
            # Pickle a sentinel by reference: it is compared by identity, which a copy would lose.
            record, path = _imports.epoch.origins.get(id(obj), (None, ""))
            if record and record.is_pristine(path):
                self.uses.variables[record.name, path.partition(".")[0]] = None
                return _replica.look_up, (record.name, path)
            for name, value in list(vars(sys.modules[SCRIPT]).items()):
                if value is obj:
                    self.uses.variables[SCRIPT, name] = None
                    return _replica.look_up, (SCRIPT, name)
        return super().reducer_override(obj)

    def reduce_own(self, obj: Any) -> Any:
        tracker = self._tracker
        is_tracked = tracker.tracks_script or obj.__module__ != SCRIPT
        if not isinstance(obj, type) and _code.is_global(obj):
            if is_tracked or type(obj) is _code.CachedFunction:
                self.uses.variables[obj.__module__, obj.__qualname__.partition(".")[0]] = None
                return _replica.look_up, (obj.__module__, obj.__qualname__)
        elif is_tracked and isinstance(obj, type):
            with _lock:
                return _current().reduce_class(obj)
        elif type(obj) is types.FunctionType:
            home = _code.home_of(obj)
            # Bind only to a module that workers load anyway. A lambda alone should not make them import its module.
            if home and (tracker.tracks_script if home == SCRIPT else home in self.imported):
                return self.reduce_bound(obj, home)
        return super().reduce_own(obj)


class _Search:
    """Follows code to the variables that it names, and their values to further code."""

    def __init__(self, tracker: Tracker, uses: Uses) -> None:
        self._tracker = tracker
        self._variables = _current()
        #: The variables that the code can reach, each with its `stamp` at the time of the search.
        self.found: dict[Variable, object] = {}
        #: The variables that code spells out, unlike those that it might reach by a computed name.
        self.named: set[Variable] = set()
        self.assigned: set[_replica.Key] = set()
        self.values: dict[Value, None] = {}
        #: The modules and classes that were reached. Where a new variable would matter, the value has their names so
        #: far.
        self.owners: dict[Owner, set[str] | None] = {}
        #: The owners all of whose variables were found.
        self.listed: set[Owner] = set()
        #: If the code loads other code by name: the changed variables of all modules, and their cached functions.
        self.changes: dict[_imports.Import, set[str]] = {}
        self.loadable_caches: list[Variable] = []
        #: The subclasses of each class, recorded only if the code calls `__subclasses__`.
        self.subclasses: dict[Owner, list[type]] = {}
        self._has_loader = False
        self._attributes = {"__getattr__"}
        self._escaping: set[str] = set()
        #: The modules that code holds, each with the names that it knows them by.
        self._held: dict[Owner, set[str]] = {}
        self._seen: set[object] = set()
        self._pending = deque([uses])
        while self._pending:
            while self._pending:
                self._follow(self._pending.popleft())
            for owner, aliases in list(self._held.items()):
                self._add_members(owner, is_whole=not aliases.isdisjoint(self._escaping))
            self._add_reflected()
        self._sampled = [each for each in self.found if each.fingerprint and each.fingerprint.is_sampled]
        self._import_count = len(self._variables.epoch.imports)

    def is_current(self) -> bool:
        """Return whether another search would find the same versions."""
        if self._variables.epoch is not _imports.epoch or self._import_count != len(_imports.epoch.imports):
            return False
        for owner, names in self.owners.items():
            if names is not None and vars(owner.obj).keys() != names:
                return False
        for record, paths in self.changes.items():
            if record.changed_paths(self._tracker.comparisons) != paths:
                return False
        for owner, kinds in self.subclasses.items():
            if _reflection.subclasses(owner.obj) != kinds:
                return False
        if not all(each.stamp is seen and each.is_unchanged() for each, seen in self.found.items()):
            return False
        return all(self._variables.verify(each, self._tracker.comparisons) for each in self._sampled)

    def _module(self, name: str | None) -> Owner | None:
        if not (name and _code.is_own(name)):
            return None
        owner = self._variables.module(name)
        self.owners.setdefault(owner)
        return owner

    def _add_reflected(self) -> None:
        """Add what the code that has been found so far can reach without naming it."""
        if self._has_loader and not self.changes:
            self._add_changes()
        if "__subclasses__" in self._attributes:
            for owner in self.owners:
                if owner.key[1] and owner not in self.subclasses:
                    self.subclasses[owner] = _reflection.subclasses(owner.obj)
                    self._pending.append(Uses(classes=dict.fromkeys(self.subclasses[owner])))
        if "get_type_hints" in self._attributes or "get_type_hints" in self._escaping:
            for variable in list(self.found):
                if type(variable.read()) is types.FunctionType:
                    self._add_annotations(variable.read())

    def _add_changes(self) -> None:
        """Add the changed variables of all modules, since a loader can reach any of them."""
        for name, record in list(self._variables.epoch.imports.items()):
            if sys.modules.get(name) is record.module and _code.is_own(name):
                self.changes[record] = record.changed_paths(self._tracker.comparisons)
        changed = {record.name: record.changed_names() for record, paths in self.changes.items() if paths}
        for record, paths in self.changes.items():
            module = self._variables.module(record.name)
            for name in sorted({path.partition(".")[0] for path in paths | record.doubtful}):
                if name.isidentifier() and not _is_plumbing(module, name):
                    self.owners.setdefault(module)
                    self._add(module.variable(name), is_named=False)
            if changed and record.source.derived(lambda name: changed.get(name, ())):
                # A worker has to run `from config import RATE` before it installs the change, as the client did.
                self.owners.setdefault(module)
            for variable in filter(_is_cache, map(module.variable, module.names())):
                self._variables.refresh(variable, self._tracker.comparisons)
                self.loadable_caches.append(variable)

    def _add_annotations(self, obj: Any) -> None:
        """Add the types that the script's quoted annotations name. A module gets its own from its import."""
        if obj.__module__ == SCRIPT and (script := self._module(SCRIPT)):
            for name in _reflection.annotated_types(obj, vars(script.obj)):
                if not _is_plumbing(script, name):
                    self._add(script.variable(name), is_named=False)

    def _follow(self, uses: Uses) -> None:
        self._has_loader |= uses.has_loader
        for home, code in uses.functions:
            if (home, code) not in self._seen:
                self._seen.add((home, code))
                self._add_function(self._module(home), _code.names_in(code))
        for kind in uses.classes:
            for each in (*kind.__mro__, type(kind)):
                if each not in self._seen and (each is kind or _code.is_tracked_class(each)):
                    self._seen.add(each)
                    self._add_class(self._variables.of_class(each))
        for module in uses.modules:
            if owner := self._module(module):
                self._add_members(owner, is_whole=True)
        for module, name in uses.variables:
            if owner := self._module(module):
                self._add(owner.variable(name))

    def _add_function(self, home: Owner | None, names: _code.Names) -> None:
        self._add_imports(names, home.obj.__package__ if home else None)
        self._has_loader |= _reflection.calls_loader(names, vars(home.obj) if home else {})
        if home is None:
            return
        self.assigned.update((home.key, name) for name in names.assigned)
        for name in sorted(names.globals - {"__builtins__", "__name__"}):
            self._add(home.variable(name))
        if any(module.startswith(".") for module in names.imports):
            self._add(home.variable("__package__"))
        if names.has_computed_globals:
            self._add_members(home, is_whole=True)

    def _add_imports(self, names: _code.Names, package: str | None) -> None:
        """Follow the modules that code imports, also through those that only the worker will import."""
        self._attributes |= names.attributes
        self._escaping |= names.escaping
        modules = absolute(names.imports, package)
        for module in sorted(modules):
            if owner := self._module(module):
                self._held.setdefault(owner, set()).add(module.rpartition(".")[2])
                self._add_members(owner, is_whole=names.has_computed_imports or f"{module}.*" in modules)
            elif module not in self._seen:
                self._seen.add(module)
                if source := _imports.unimported_source(module):
                    self._has_loader |= _reflection.calls_loader(source.names, {})
                    self._add_imports(source.names, source.package)

    def _add_class(self, owner: Owner) -> None:
        if owner.definition:
            self._add_value(owner.definition)
            self._add_annotations(owner.obj)
            if owner.obj.__module__ == SCRIPT and _code.is_global(owner.obj):
                # A call that saves an instance with `pickle` needs the class under its name.
                self._pending.append(Uses(variables={(SCRIPT, owner.obj.__qualname__.partition(".")[0]): None}))
        self.owners[owner] = set(vars(owner.obj))
        self.listed.add(owner)
        for name in owner.names():
            self._add(owner.variable(name))

    def _add_members(self, module: Owner, is_whole: bool) -> None:
        self.owners[module] = set(vars(module.obj))
        if is_whole:
            self.listed.add(module)
        for name in module.names():
            if name in self._attributes or (is_whole and (module.record or not _is_plumbing(module, name))):
                self._add(module.variable(name), is_named=False)

    def _add(self, variable: Variable, is_named: bool = True) -> None:
        if is_named:
            self.named.add(variable)
        if variable in self.found:
            return
        self._variables.refresh(variable, self._tracker.comparisons)
        self.found[variable] = variable.stamp
        uses = variable.uses()
        if issubclass(type(variable.read()), types.ModuleType):
            for owner in filter(None, map(self._module, uses.modules)):
                self._held.setdefault(owner, set()).add(variable.name)
            uses.modules.clear()
        self._pending.append(uses)
        if variable.copy:
            self.values[variable.copy.value] = None
            for dependency in variable.copy.value.dependencies:
                self._add_value(dependency)

    def _add_value(self, value: Value) -> None:
        if value not in self.values:
            self.values[value] = None
            self._pending.append(value.uses)
            for dependency in value.dependencies:
                self._add_value(dependency)


def _is_plumbing(script: Owner, name: str) -> bool:
    """Return whether a variable of the script holds IPython's history, or a client with its key, a job or the like."""
    variables = vars(script.obj)
    if "get_ipython" in variables and (name.startswith("_") or name in _IPYTHON_NAMES):
        return True
    obj = variables.get(name)
    return obj is sys.modules["forge_hub"] or str(type(obj).__module__).startswith(("forge_hub.", "concurrent."))
