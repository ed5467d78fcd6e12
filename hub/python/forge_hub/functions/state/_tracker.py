"""Takes the snapshot of a call: the script's globals that its code names, and what has changed in the modules that it
can reach. On a worker, `_replica` installs it.
"""

from __future__ import annotations

import contextlib
import contextvars
import dataclasses
import os
import sys
import threading
import types
import weakref
from collections.abc import Callable, Iterator, Sequence
from typing import Any

import cloudpickle

from ...errors import InvalidRequestError, UnpicklableError, warn
from ...files._inputs import Inputs
from ...files._spool import Spool
from .. import _replica
from .._pickling import Packed, Pickler, Snapshot
from .._replica import ABSENT, Key, OwnerKey, module_of, read_variable
from . import _code, _imports, _variables
from ._code import SCRIPT, Uses
from ._digest import Digest, digest
from ._variables import Group, Origin, Value

#: How many different functions an executor can alternate between without pickling their small variables again.
CAPTURES_MAX = 64
#: A variable of this size causes a hint when this many submissions have pickled it.
HINT_BYTES_MIN = 1 << 20
HINT_SUBMISSIONS = 10

_submission: contextvars.ContextVar[object] = contextvars.ContextVar("submission", default=None)
_large_counts: dict[str, int] = {}
_lock = threading.RLock()


def _renew_lock() -> None:
    global _lock
    _lock = threading.RLock()


if hasattr(os, "register_at_fork"):
    os.register_at_fork(after_in_child=_renew_lock)


@contextlib.contextmanager
def one_submission() -> Iterator[None]:
    """Let the calls that this thread submits share their snapshots. No code of the user may run between them."""
    token = _submission.set(object())
    try:
        yield
    finally:
        _submission.reset(token)


class Tracker:
    """Takes the snapshots of one job or one executor, and adds the modules that they need to `imported`."""

    def __init__(self, imported: set[str], inputs: Inputs, send: Sequence[str | types.ModuleType]) -> None:
        #: False to copy the script's globals with each call, as loky does. Cached functions still keep their caches.
        self.tracks_script = True
        self.imported = imported
        self.inputs = inputs
        #: The user's classes that the calls can reach, and whose instances they thus may return.
        self.classes: weakref.WeakSet[type] = weakref.WeakSet()
        #: The globals that the initializer or a call assigns, and which workers thus can do without.
        self._assigned: set[str] = set()
        #: The variables that have been reported as unpicklable.
        self._warned: set[Key] = set()
        self._send = send
        self._captures: dict[tuple[Any, ...], _Capture] = {}
        #: The script's globals that the initializer names. Calls must get the very objects that it has set up.
        self._initializers_groups: list[Group] = []

    def snapshot(self, uses: Uses, may_have_changed: bool = True) -> Snapshot | None:
        """Return the state that some code needs, if any. Raises `UnpicklableError` for a variable of the script.

        The last snapshot for the same `uses` is returned again if it is still current.
        """
        key = (*uses.classes, *uses.globals, *uses.definitions, uses.imports_dynamically)
        submission = _submission.get() or object()
        with _lock:
            # Removing and adding a capture keeps the least recently used one first.
            capture = self._captures.pop(key, None)
            if capture and capture.submission is submission:
                may_have_changed = False
            if capture is None or not capture.is_current(may_have_changed):
                capture = _Capture(self, *self._pickle(uses))
            capture.submission = submission
            self._captures[key] = capture
            if len(self._captures) > CAPTURES_MAX:
                del self._captures[next(iter(self._captures))]
            return capture.snapshot

    def snapshot_initializer(self, uses: Uses) -> Snapshot | None:
        """Like `snapshot`, and have later ones leave the initializer's globals as they are unless they have changed."""
        with _lock:
            self._captures.clear()
            self._initializers_groups = []
            pickles, modules, _changes = self._pickle(uses)
            self._initializers_groups = pickles.mutable_globals()
            return pickles.snapshot(self.imported, modules)

    def _pickle(self, uses: Uses) -> tuple[_Pickles, list[_imports.Import], dict[Key, Any]]:
        """Return the pickles that some code needs, the modules that it can reach, and the changes in those.

        A variable may lead to further modules. If those have changed, it takes another round.
        """
        modules = _imports.may_reach(self.imported, uses.imports_dynamically)
        changes = self.changes_in(modules)
        while True:
            pickles = _Pickles(uses, changes, self.inputs, self._initializers_groups)
            self.imported |= pickles.imported()
            modules = _imports.may_reach(self.imported, pickles.uses.imports_dynamically)
            found = self.changes_in(modules)
            if found.keys() <= changes.keys():
                break
            changes |= found
        self.classes.update(pickles.uses.classes)
        self._assigned |= pickles.uses.assigned
        self._report(pickles)
        return pickles, modules, changes

    def changes_in(self, modules: list[_imports.Import]) -> dict[Key, Any]:
        """Return the variables that have changed in these modules since their import, and those that `send` names."""
        changes: dict[Key, Any] = {}
        for record in modules:
            if sys.modules.get(record.name) is record.module:
                changes |= record.changes()
        for target in self._send:
            changes |= _requested(target)
        return changes

    def _report(self, pickles: _Pickles) -> None:
        """Warn of large variables, and of unpicklable ones that workers can do without. Raise for any other."""
        for key, error in pickles.errors.items():
            _, name = key
            if not _replica.is_imported(key) and name not in self._assigned:
                raise error
            if key not in self._warned:
                effect = "workers keep their own value, if they have one"
                warn(f"`{pickles.label(key)}` cannot be pickled ({error.__cause__ or error}); {effect}")
                self._warned.add(key)
        for key in pickles.large:
            _count_large(pickles.label(key))


def _requested(target: str | types.ModuleType) -> dict[Key, Any]:
    """Return the variables that one entry of the option `send` stands for."""
    name = target.__name__ if isinstance(target, types.ModuleType) else str(target)
    if name != SCRIPT and _code.is_own(name):
        record = _imports.find(name)
        found = {key: record.current_value(key) for key in record.baselines}
        code_types = (type, types.ModuleType, _code.CachedFunction, *_code.METHOD_TYPES)
        return {key: value for key, value in found.items() if not isinstance(value, code_types)}
    module, _, variable = name.rpartition(".")
    module = module or SCRIPT
    if not _code.is_own(module) or variable not in vars(sys.modules[module]):
        detail = f"`send` names `{name:.100}`, which is not one of your imported modules or variables"
        raise InvalidRequestError(detail, "invalid_request", ['use a name such as "config" or "config.RATE"'])
    return {((module, ""), variable): vars(sys.modules[module])[variable]}


class CallPickler(Pickler):
    """Pickles calls, which refer to the user's code and come with a snapshot of it."""

    def __init__(self, spool: Spool, tracker: Tracker, reduce: Callable[[Any], Any] | None = None) -> None:
        super().__init__(spool, tracker.imported, tracker.inputs, reduce)
        self._tracker = tracker

    def pack_call(self, value: Any, what: str, may_have_changed: bool = True) -> Packed:
        """Like `pack`, and attach a snapshot. Unless the variables `may_have_changed`, the last one is reused."""
        packed = self.pack(value, what)
        uses = self.uses
        if not self._tracker.tracks_script:
            uses = dataclasses.replace(uses, classes={kind: None for kind in uses.classes if kind.__module__ != SCRIPT})
        packed.attach(self._tracker.snapshot(uses, may_have_changed))
        packed.epoch = _imports.epoch
        return packed

    def pack_initializer(self, initializer: Callable[[], object]) -> Packed:
        """Like `pack_call`, for what each worker calls first."""
        packed = self.pack(initializer, "the initializer")
        packed.attach(self._tracker.snapshot_initializer(self.uses))
        return packed

    def reducer_override(self, obj: Any) -> Any:
        if type(obj) is object and (origin := _imports.epoch.origins.get(id(obj))):
            # A module's sentinel is compared by identity, which a copy would lose.
            (module, path), name = origin
            self.imported.add(module)
            return _replica.look_up, (module, f"{path}.{name}" if path else name)
        return super().reducer_override(obj)

    def reduce_own(self, obj: Any) -> Any:
        """Refer to the snapshot's version of a function or a class, if it has one."""
        if isinstance(obj, type) or _code.is_global(obj):
            if self._tracker.tracks_script or obj.__module__ != SCRIPT or type(obj) is _code.CachedFunction:
                return self._reduce_to_name(obj)
        elif self._tracker.tracks_script and type(obj) is types.FunctionType and _code.home_of(obj) == SCRIPT:
            return self.reduce_bound(obj, SCRIPT)
        return super().reduce_own(obj)

    def _reduce_to_name(self, obj: Any) -> Any:
        if isinstance(obj, type):
            with _lock:
                return _replica.owner, (_variables.class_key(obj),)
        if obj.__module__ == SCRIPT:
            self.uses.globals[obj.__qualname__.partition(".")[0]] = None
        else:
            self.imported.add(obj.__module__)
        return _replica.look_up, (obj.__module__, obj.__qualname__)


class _Capture:
    """A snapshot, with what it takes to tell that it is still current: a digest of its variables, and where they are.

    It does not hold their values, so that one which the user replaces is freed.
    """

    def __init__(
        self, tracker: Tracker, pickles: _Pickles, modules: list[_imports.Import], changes: dict[Key, Any]
    ) -> None:
        self._tracker = weakref.proxy(tracker)
        self._modules = modules
        self._globals = list(pickles.uses.globals)
        self._classes = list(pickles.classes.values())
        self._import_counts = self._count_imports()
        #: The latest submission that has used it. See `one_submission`.
        self.submission: object = None
        self.snapshot = pickles.snapshot(tracker.imported, modules)
        self._digest = self._reliable_digest(pickles, changes)

    def _reliable_digest(self, pickles: _Pickles, changes: dict[Key, Any]) -> Digest | None:
        """Return a digest of the variables that differs whenever their pickles would, or None if there is none."""
        found = self._digest_variables(changes)
        if found is None or pickles.have_changed_meanwhile():
            return None
        # A digest has only the identity of a function or a class, and not the globals that a copy of it takes along.
        if any(map(_is_copied, found.held)):
            return None
        return found

    def is_current(self, may_have_changed: bool) -> bool:
        """Return whether another capture is certain to give the same snapshot."""
        if self._import_counts != self._count_imports():
            return False
        if not may_have_changed:
            return True
        if self._digest is None:
            return False
        return self._digest == self._digest_variables(self._tracker.changes_in(self._modules))

    def _count_imports(self) -> object:
        """Return a value that changes whenever a module is imported, reloaded or newly needed by the calls."""
        return _imports.epoch, len(_imports.epoch.imports), len(self._tracker.imported)

    def _digest_variables(self, changes: dict[Key, Any]) -> Digest | None:
        """Return a digest of the modules' `changes`, and of the present values of the snapshot's other variables."""
        values = [sys.argv, changes, *(read_variable(sys.modules[SCRIPT], name) for name in self._globals)]
        for kind in self._classes:
            values.append({name: read_variable(kind, name) for name in _code.variable_names(kind)})
        return digest(values)


class _Pickles:
    """Pickles the modules' `changes` and what a call `uses`, and then whatever the code in these pickles names."""

    def __init__(self, uses: Uses, changes: dict[Key, Any], inputs: Inputs, initializers_groups: list[Group]) -> None:
        self._inputs = inputs
        self._origins = _imported_objects(changes)
        #: What the call and all of the pickles use.
        self.uses = Uses()
        #: The classes that workers cannot import, and their definitions.
        self.classes: dict[OwnerKey, type] = {}
        self._class_definitions: list[Value] = []
        self.errors: dict[Key, UnpicklableError] = {}
        self.large: list[Key] = []
        self._groups: dict[tuple[Key, ...], Group] = {}
        self._objects: dict[Key, Any] = {}
        self._digests: dict[Key, Digest | None] = {}
        self._pending = [uses]
        for key, obj in changes.items():
            self._add(key, obj)
        self._follow_pending()
        unrestored = list(initializers_groups)
        # Restoring one group can lead to further variables, which may affect another.
        while original := next(filter(self._is_regrouped, unrestored), None):
            unrestored.remove(original)
            self._restore(original)
            self._follow_pending()

    def have_changed_meanwhile(self) -> bool:
        """Return whether another thread has changed a variable since it was pickled."""
        script = sys.modules[SCRIPT]
        if any(read_variable(script, name) is not self._objects[(SCRIPT, ""), name] for name in self.uses.globals):
            return True
        return any(digest(obj) != self._digests[key] for key, obj in self._objects.items())

    def label(self, key: Key) -> str:
        """Return a variable's name as the user would write it."""
        owner, name = key
        if owner in self.classes:
            return f"{self.classes[owner].__name__}.{name}"
        return _replica.label(key).removeprefix(f"{SCRIPT}.")

    def imported(self) -> set[str]:
        """Return the modules that a worker has to import before it can install the variables."""
        names = {module_of(key) for key in self._objects if _replica.is_imported(key) and key not in self.errors}
        names.update(module for module, _ in map(_variables.class_key, self.uses.classes) if module)
        return names.union(*(value.imported for value in self._values()))

    def mutable_globals(self) -> list[Group]:
        """Return the groups that consist of the script's globals, and hold something that a call could change."""
        return [group for group in self._groups.values() if group.mutable and all(map(_replica.is_global, group.keys))]

    def _values(self) -> list[Value]:
        return [*self._class_definitions, *(group.value for group in self._groups.values())]

    def _follow_pending(self) -> None:
        while self._pending:
            self._follow(self._pending.pop(0))

    def _follow(self, uses: Uses) -> None:
        """Pickle the globals and the classes that some code uses, unless that has been done."""
        self.uses.update(uses)
        for name in uses.globals:
            if ((SCRIPT, ""), name) not in self._objects:
                self._add(((SCRIPT, ""), name), read_variable(sys.modules[SCRIPT], name))
        for kind in uses.classes:
            importable_from, _ = owner = _variables.class_key(kind)
            if not importable_from and owner not in self.classes:
                self._add_class(owner, kind)

    def _add_class(self, owner: OwnerKey, kind: Any) -> None:
        """Pickle the definition of a class that workers cannot import, and each of its attributes as a variable."""
        self.classes[owner] = kind
        definition, names = _variables.define(kind, _imports.epoch)
        self._class_definitions.append(definition)
        self._pending.append(definition.uses)
        if kind.__module__ == SCRIPT and _code.is_global(kind):
            # A call that saves an instance with `pickle` needs the class under its name.
            self._pending.append(Uses(globals={kind.__qualname__.partition(".")[0]: None}))
        for name in dict.fromkeys([*names, *_code.variable_names(kind)]):
            self._add((owner, name), read_variable(kind, name))

    def _add(self, key: Key, obj: Any) -> None:
        """Pickle a variable, and queue what its code uses."""
        self._record(key, obj)
        if obj is ABSENT:
            return
        try:
            alone = self._pickle({key: obj})
        except UnpicklableError as error:
            self.errors[key] = error
            return
        self._pending.append(alone.value.uses)
        if alone.value.packed.size() >= HINT_BYTES_MIN:
            self.large.append(key)
        self._join_groups(alone)

    def _record(self, key: Key, obj: Any) -> None:
        self._objects[key] = obj
        self._digests[key] = digest(obj)

    def _join_groups(self, alone: Group) -> None:
        """Store a variable's pickle. If others hold one of its mutable objects, pickle all of them together."""
        keys = sorted([*alone.keys, *self._ungroup(alone)])
        joined = self._pickle({key: self._objects[key] for key in keys}) if len(keys) > 1 else alone
        self._groups[joined.keys] = joined

    def _ungroup(self, other: Group) -> list[Key]:
        """Remove the groups that overlap with another, and return their variables."""
        keys: list[Key] = []
        for group in list(self._groups.values()):
            if group.overlaps(other):
                keys += group.keys
                del self._groups[group.keys]
        return keys

    def _is_regrouped(self, original: Group) -> bool:
        """Return whether this call has some of a group's variables or objects, but with more or fewer others."""
        for group in self._groups.values():
            is_related = group.overlaps(original) or not set(group.keys).isdisjoint(original.keys)
            if is_related and group.keys != original.keys:
                return True
        return False

    def _restore(self, original: Group) -> None:
        """Group some globals as the initializer had them, unless they have changed since.

        In any other group they would have another version, which would replace what the initializer has set up. Other
        variables that share their objects refer to them instead.
        """
        script = sys.modules[SCRIPT]
        variables = {(owner, name): read_variable(script, name) for owner, name in original.keys}
        try:
            current = self._pickle(variables)
        except UnpicklableError:
            return
        if current.value.version != original.value.version:
            return

        others = [key for key in self._ungroup(current) if key not in variables]
        self._groups[current.keys] = current
        for key, obj in variables.items():
            self._record(key, obj)
        self._pending += [current.value.uses, Uses(globals={name: None for _, name in current.keys})]
        for identity, (position, _) in current.mutable.items():
            self._origins[identity] = (current.value.version, position)
        for key in others:
            self._join_groups(self._pickle({key: self._objects[key]}))

    def _pickle(self, variables: dict[Key, Any]) -> Group:
        what = f"the variable `{self.label(next(iter(variables)))}`"
        return _variables.pack(variables, what, self._origins, self._inputs)

    def snapshot(self, imported: set[str], examined: list[_imports.Import]) -> Snapshot | None:
        """Return the snapshot for a call that needs the modules in `imported`, unless it would be empty."""
        versions = self._versions()
        values = self._values()
        # Colleagues may read the script's globals, but neither the variables of modules nor `sys.argv`.
        private = {version for key, version in versions.items() if _replica.is_imported(key)}
        modules = _imports.epoch.reachable(imported)
        imports_own_code = modules or any(map(_imports.is_importable, imported))
        imports = _describe_imports(modules) if imports_own_code else None
        if imports:
            values.append(imports)
            private.add(imports.version)
        if not (versions or values):
            return None
        contents: _replica.Snapshot = {
            "modules": [record.name for record in modules],
            "examined": [record.name for record in examined],
            "imports": imports.version if imports else None,
            "classes": list(self.classes),
            "definitions": list(self.uses.definitions),
            "versions": versions,
            "positions": {key: position for keys in self._groups for position, key in enumerate(keys)},
        }
        packed = Pickler(Spool(), set()).pack(contents, "the snapshot")
        for value in values:
            packed.refs |= value.packed.refs
            packed.jobs |= value.packed.jobs
        pickles = {value.version: value.packed for value in values}
        return Snapshot(packed, pickles, pickles.keys() & private)

    def _versions(self) -> dict[Key, str | None]:
        """Return the version of each variable, in the order in which a worker has to install them."""
        versions: dict[Key, str | None] = dict.fromkeys(self.errors)
        versions |= {key: _replica.DELETED for key, obj in self._objects.items() if obj is ABSENT}
        # Unpickling an instance can run the user's code, which needs the variables that were found after it.
        for keys in sorted(reversed(self._groups), key=self._has_instances):
            versions |= dict.fromkeys(keys, self._groups[keys].value.version)
        return versions

    def _has_instances(self, keys: tuple[Key, ...]) -> bool:
        """Return whether a group of variables may hold instances of the user's classes."""
        is_code = all(issubclass(type(self._objects[key]), (type, *_code.METHOD_TYPES)) for key in keys)
        return not is_code and bool(self._groups[keys].value.uses.classes)


def _imported_objects(changes: dict[Key, Any]) -> dict[int, Origin]:
    """Return the variables whose objects a worker takes from its own imports, by the IDs of those objects."""
    origins: dict[int, Origin] = {each: key for each, key in _imports.epoch.origins.items() if key not in changes}
    if argparse := sys.modules.get("argparse"):
        # argparse compares `SUPPRESS` by identity, so it must not be copied.
        origins[id(argparse.SUPPRESS)] = (("argparse", ""), "SUPPRESS")
    return origins


def _describe_imports(modules: list[_imports.Import]) -> Value:
    """Pickle what a worker needs to repeat and check these imports: `sys.argv`, and the hashes of their variables."""
    hashes = {key: each for record in modules for key, each in record.hashes.items()}
    packed = Pickler(Spool(), set()).pack([list(map(str, sys.argv)), hashes], "`sys.argv`")
    return Value(_variables.private_hash(packed.digest), packed, Uses(), set())


def _is_copied(obj: Any) -> bool:
    """Return whether a function or a class is pickled with variables of its own, which a digest does not cover."""
    if cloudpickle.list_registry_pickle_by_value():
        return True
    if type(obj) is types.FunctionType:
        return not (_code.home_of(obj) or _code.is_global(obj))
    return isinstance(obj, type) and not (_code.is_tracked_class(obj) or _code.is_global(obj))


def _count_large(label: str) -> None:
    _large_counts[label] = _large_counts.get(label, 0) + 1
    if _large_counts[label] == HINT_SUBMISSIONS:
        warn(f"`{label}` is large, and is pickled again for each submission; share it with `hub.put`, or use `map`")
