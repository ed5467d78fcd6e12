"""Takes the snapshot of a call: the script's globals that its code names, and what has changed in the modules that it
can reach. On a worker, `_replica` installs it.

* A *variable* is a global or a class attribute. Its `Key` is ``(owner, name)``, where the owner is its module or class.
* A *group* is the variables that share mutable objects, and are therefore pickled together. Most groups have just one.
* A *version* is the hash of a group's pickle. A worker replaces a variable whose version has changed.
* A *digest* is a hash of a value, by which this process notices changes inside it.
* `Uses` lists the script's globals and the user's classes that some pickled code refers to.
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
from ...files._private import quote
from ...files._spool import Spool
from .. import _replica
from .._pickling import Packed, Pickler, Snapshot
from .._replica import ABSENT, Key, OwnerKey, module_of, read_variable
from . import _code, _imports, _user_code, _variables
from ._code import Uses
from ._digest import HINT_BYTES_MIN, SMALL_BYTES_MAX, Digest, digest
from ._user_code import SCRIPT
from ._variables import Group, Origin, Value

#: How many different functions an executor can alternate between without pickling their small variables again.
CACHED_SNAPSHOTS_MAX = 64
#: A variable of `HINT_BYTES_MIN` causes a hint when this many submissions have pickled it.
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

    def __init__(
        self, imported: set[str], inputs: Inputs, send: Sequence[str | types.ModuleType], sends_arguments: bool
    ) -> None:
        #: Whether the workers lack the script's command-line arguments, which only those of `local()` inherit.
        self.sends_arguments = sends_arguments
        #: False to copy the script's globals with each call, as loky does. Cached functions still keep their caches.
        self.tracks_script = True
        self.imported = imported
        self.inputs = inputs
        #: The user's classes that the calls can reach. A result may contain instances of them.
        self.classes: weakref.WeakSet[type] = weakref.WeakSet()
        #: The globals that the initializer or a call assigns. Workers do not need the client's values of these.
        self._assigned: set[str] = set()
        #: The variables that have been reported as unpicklable.
        self._warned: set[Key] = set()
        #: The option `send`: modules and variables to send even if they have not changed since their import.
        self._send = send
        self._cache: dict[tuple[Any, ...], _CachedSnapshot] = {}
        #: The script's globals that the initializer names. Calls must get the very objects that it has set up.
        self._initializer_groups: list[Group] = []

    def snapshot(self, uses: Uses, may_have_changed: bool = True) -> Snapshot | None:
        """Return the snapshot for code with these `uses`, or None if it would be empty.

        A cached snapshot is reused while it is current. If `may_have_changed` is false, the variables are assumed to be
        unchanged. Raises `UnpicklableError` if a required variable of the script cannot be pickled.
        """
        key = (*uses.classes, *uses.globals, *uses.definitions, uses.imports_dynamically)
        # The calls within a `one_submission` block share a token, and no variable can change between them.
        submission = _submission.get() or object()
        with _lock:
            # Removing and adding an entry keeps the least recently used one first.
            cached = self._cache.pop(key, None)
            if cached and cached.submission is submission:
                may_have_changed = False
            if cached is None or not cached.is_current(may_have_changed):
                cached = _CachedSnapshot(self, *self._pickle_variables(uses))
            cached.submission = submission
            self._cache[key] = cached
            if len(self._cache) > CACHED_SNAPSHOTS_MAX:
                del self._cache[next(iter(self._cache))]
            return cached.snapshot

    def snapshot_initializer(self, uses: Uses) -> Snapshot | None:
        """Return the initializer's snapshot, and remember its groups so that later snapshots can keep them intact."""
        with _lock:
            self._cache.clear()
            self._initializer_groups = []
            builder, modules, _changes = self._pickle_variables(uses)
            self._initializer_groups = builder.mutable_globals()
            for names in builder.aliases_of_globals():
                problem = f"the initializer uses the same object under several names ({quote(names)})"
                warn(f"{problem}, so calls may not see its changes to that object; use only one of these names")
            return builder.snapshot(self.imported, modules, self.sends_arguments)

    def _pickle_variables(self, uses: Uses) -> tuple[_SnapshotBuilder, list[_imports.Import], dict[Key, Any]]:
        """Pickle what some code needs. Return the builder, the reachable modules, and their changed variables.

        A pickled variable may refer to further modules, so this repeats until it finds no new changed variables.
        """
        modules = _imports.may_reach(self.imported, uses.imports_dynamically)
        changes = self.changes_in(modules)
        while True:
            builder = _SnapshotBuilder(uses, changes, self.inputs, self._initializer_groups)
            self.imported |= builder.imported()
            examined = set(modules)
            modules = _imports.may_reach(self.imported, builder.uses.imports_dynamically)
            found = self.changes_in([record for record in modules if record not in examined])
            if found.keys() <= changes.keys():
                break
            changes |= found
        self.classes.update(builder.uses.classes)
        self._assigned |= builder.uses.assigned
        self._report(builder)
        return builder, modules, changes

    def changes_in(self, modules: list[_imports.Import]) -> dict[Key, Any]:
        """Return the variables that have changed in these modules since their import, and those that `send` names."""
        changes: dict[Key, Any] = {}
        for record in modules:
            if sys.modules.get(record.name) is record.module:
                changes |= record.changes()
                for key in record.large_variables - changes.keys():
                    _warn_if_often_pickled(_replica.label(key))
        for target in self._send:
            changes |= _variables_to_send(target)
        return changes

    def _report(self, builder: _SnapshotBuilder) -> None:
        """Raise for an unpicklable variable that workers need. Warn of other unpicklable ones, and of large ones."""
        for key, error in builder.errors.items():
            _, name = key
            worker_has_value = _replica.is_imported(key) or name in self._assigned
            if not worker_has_value:
                raise error
            if key not in self._warned:
                effect = "workers keep their own value, if they have one"
                warn(f"`{builder.label(key)}` cannot be pickled ({error.__cause__ or error}); {effect}")
                self._warned.add(key)
        for key in builder.large_variables:
            _warn_if_often_pickled(builder.label(key))


def _variables_to_send(target: str | types.ModuleType) -> dict[Key, Any]:
    """Return the variables that one entry of the option `send` names: all data in a module, or a single variable."""
    name = target.__name__ if isinstance(target, types.ModuleType) else str(target)
    if name != SCRIPT and _user_code.is_user_module(name):
        record = _imports.find(name)
        found = {key: record.current_value(key) for key in record.baselines}
        code_types = (type, types.ModuleType, _code.CachedFunction, *_code.METHOD_TYPES)
        return {key: value for key, value in found.items() if not isinstance(value, code_types)}

    module, _, variable = name.rpartition(".")
    module = module or SCRIPT
    if not _user_code.is_user_module(module) or variable not in vars(sys.modules[module]):
        detail = f"`send` names `{name:.100}`, which is not one of your imported modules or variables"
        raise InvalidRequestError(detail, "invalid_request", ['use a name such as "config" or "config.RATE"'])
    return {((module, ""), variable): vars(sys.modules[module])[variable]}


class CallPickler(Pickler):
    """Pickles calls, which refer to the user's code and come with a snapshot of it."""

    def __init__(self, spool: Spool, tracker: Tracker, reduce: Callable[[Any], Any] | None = None) -> None:
        super().__init__(spool, tracker.imported, tracker.inputs, reduce)
        self._tracker = tracker

    def pack_call(self, value: Any, what: str, may_have_changed: bool = True) -> Packed:
        """Like `pack`, and attach a snapshot. See `Tracker.snapshot` for `may_have_changed`."""
        packed = self.pack(value, what)
        uses = self.uses
        if not self._tracker.tracks_script:
            # The call's pickle has copies of the script's classes, so the snapshot does not need them.
            module_classes = {kind: None for kind in uses.classes if kind.__module__ != SCRIPT}
            uses = dataclasses.replace(uses, classes=module_classes)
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

    def reduce_user_code(self, obj: Any) -> Any:
        """Refer to the snapshot's version of a function or a class, if it has one."""
        if isinstance(obj, type) or _code.has_global_name(obj):
            if self._tracker.tracks_script or obj.__module__ != SCRIPT or type(obj) is _code.CachedFunction:
                return self._reduce_to_name(obj)
        elif self._tracker.tracks_script and type(obj) is types.FunctionType and _code.user_module_of(obj) == SCRIPT:
            return self.reduce_bound(obj, SCRIPT)
        return super().reduce_user_code(obj)

    def _reduce_to_name(self, obj: Any) -> Any:
        if isinstance(obj, type):
            with _lock:
                return _replica.owner, (_variables.class_key(obj),)
        if obj.__module__ == SCRIPT:
            self.uses.globals[obj.__qualname__.partition(".")[0]] = None
        else:
            self.imported.add(obj.__module__)
        return _replica.look_up, (obj.__module__, obj.__qualname__)


class _CachedSnapshot:
    """A snapshot, with the names and a digest of its variables, by which to tell whether it is still current.

    It does not hold the variables' values, so a value that the user replaces is freed.
    """

    def __init__(
        self, tracker: Tracker, builder: _SnapshotBuilder, modules: list[_imports.Import], changes: dict[Key, Any]
    ) -> None:
        self._tracker = weakref.proxy(tracker)
        self._modules = modules
        self._globals = list(builder.uses.globals)
        self._classes = list(builder.classes.values())
        self._initial_import_state = self._import_state()
        #: The latest submission that has used this snapshot. See `one_submission`.
        self.submission: object = None
        self.snapshot = builder.snapshot(tracker.imported, modules, tracker.sends_arguments)
        self._digest = self._reliable_digest(builder, changes)

    def _reliable_digest(self, builder: _SnapshotBuilder, changes: dict[Key, Any]) -> Digest | None:
        """Return a digest of the variables that differs whenever their pickles would, or None if there is none."""
        found = self._digest_variables(changes)
        if found is None or builder.have_changed_meanwhile():
            return None
        # A digest has only the identity of a function or a class, and misses the globals that are copied with it.
        if any(map(_is_copied, found.held)):
            return None
        return found

    def is_current(self, may_have_changed: bool) -> bool:
        """Return whether pickling the variables again is certain to give the same snapshot."""
        if self._initial_import_state != self._import_state():
            return False
        if not may_have_changed:
            return True
        if self._digest is None:
            return False
        return self._digest == self._digest_variables(self._tracker.changes_in(self._modules))

    def _import_state(self) -> object:
        """Return a value that changes whenever a module is imported, reloaded or newly needed by the calls."""
        return _imports.epoch, len(_imports.epoch.imports), len(self._tracker.imported)

    def _digest_variables(self, changes: dict[Key, Any]) -> Digest | None:
        """Return a digest of the modules' `changes`, and of the present values of the snapshot's other variables."""
        values = [sys.argv, changes, *map(_read_global, self._globals)]
        for kind in self._classes:
            values.append({name: read_variable(kind, name) for name in _code.variable_names(kind)})
        return digest(values, SMALL_BYTES_MAX)


class _SnapshotBuilder:
    """Pickles the variables of one snapshot: the modules' `changes`, what a call `uses`, and all that these refer to.

    `initializer_groups` are the groups in the initializer's snapshot. They are kept intact where possible, because a
    different grouping has different versions, and a worker would then replace the objects that its initializer set up.
    """

    def __init__(self, uses: Uses, changes: dict[Key, Any], inputs: Inputs, initializer_groups: list[Group]) -> None:
        self._inputs = inputs
        self._origins = _origins_in_imports(changes)
        #: What the call and all of the pickles use.
        self.uses = Uses()
        #: The classes that workers cannot import, and their definitions.
        self.classes: dict[OwnerKey, type] = {}
        self._class_definitions: list[Value] = []
        self.errors: dict[Key, UnpicklableError] = {}
        self.large_variables: list[Key] = []
        self._groups: dict[tuple[Key, ...], Group] = {}
        #: Each variable's object, and its digest at the time of pickling.
        self._objects: dict[Key, Any] = {}
        self._digests: dict[Key, Digest | None] = {}
        #: Uses whose globals and classes have not been pickled yet.
        self._pending = [uses]
        for key, obj in changes.items():
            self._add(key, obj)
        self._add_pending()
        self._restore_initializer_groups(initializer_groups)

    def _restore_initializer_groups(self, groups: list[Group]) -> None:
        """Restore each of the initializer's groups that this snapshot has split up or merged with other variables."""
        remaining = list(groups)
        # Restoring a group can add variables, which may affect another group, so each round searches all that remain.
        while group := next(filter(self._is_grouped_differently, remaining), None):
            remaining.remove(group)
            self._restore_group(group)
            self._add_pending()

    def have_changed_meanwhile(self) -> bool:
        """Return whether another thread has changed a variable since it was pickled."""
        if any(_read_global(name) is not self._objects[_global_key(name)] for name in self.uses.globals):
            return True
        return any(digest(obj, SMALL_BYTES_MAX) != self._digests[key] for key, obj in self._objects.items())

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

    def aliases_of_globals(self) -> list[list[str]]:
        """Return the names in each group in which a global shares a mutable object with a module or a class."""
        mixed = [group for group in self._groups.values() if len(set(map(_replica.is_global, group.keys))) == 2]
        return [[self.label(key) for key in group.keys] for group in mixed]

    def _values(self) -> list[Value]:
        return [*self._class_definitions, *(group.value for group in self._groups.values())]

    def _add_pending(self) -> None:
        while self._pending:
            self._add_used(self._pending.pop(0))

    def _add_used(self, uses: Uses) -> None:
        """Pickle the globals and the classes that some code uses, unless that has been done."""
        self.uses.update(uses)
        for name in uses.globals:
            key = _global_key(name)
            if key not in self._objects:
                self._add(key, _read_global(name))
        for kind in uses.classes:
            owner = _variables.class_key(kind)
            importable_from, _ = owner
            if not importable_from and owner not in self.classes:
                self._add_class(owner, kind)

    def _add_class(self, owner: OwnerKey, kind: Any) -> None:
        """Pickle the definition of a class that workers cannot import, and each of its attributes as a variable."""
        self.classes[owner] = kind
        definition, names = _variables.define(kind, _imports.epoch)
        self._class_definitions.append(definition)
        self._pending.append(definition.uses)
        if kind.__module__ == SCRIPT and _code.has_global_name(kind):
            # A call that saves an instance with `pickle` needs the class under its name.
            global_name = kind.__qualname__.partition(".")[0]
            self._pending.append(Uses(globals={global_name: None}))
        # The definition is cached, so attributes may have been deleted or added since it was pickled.
        for name in dict.fromkeys([*names, *_code.variable_names(kind)]):
            self._add((owner, name), read_variable(kind, name))

    def _add(self, key: Key, obj: Any) -> None:
        """Pickle a variable, and queue what its code uses."""
        self._record(key, obj)
        if obj is ABSENT:
            return
        try:
            group = self._pickle({key: obj})
        except UnpicklableError as error:
            self.errors[key] = error
            return
        self._pending.append(group.value.uses)
        if group.value.packed.size() >= HINT_BYTES_MIN:
            self.large_variables.append(key)
        self._store_merged(group)

    def _record(self, key: Key, obj: Any) -> None:
        self._objects[key] = obj
        self._digests[key] = digest(obj, SMALL_BYTES_MAX)

    def _store_merged(self, group: Group) -> None:
        """Store a group. If stored groups share a mutable object with it, pickle all their variables as one group."""
        keys = sorted([*group.keys, *self._remove_overlapping_groups(group)])
        merged = self._pickle({key: self._objects[key] for key in keys}) if len(keys) > 1 else group
        self._groups[merged.keys] = merged

    def _remove_overlapping_groups(self, other: Group) -> list[Key]:
        """Remove the groups that overlap with another, and return their variables."""
        keys: list[Key] = []
        for group in list(self._groups.values()):
            if group.overlaps(other):
                keys += group.keys
                del self._groups[group.keys]
        return keys

    def _is_grouped_differently(self, original: Group) -> bool:
        """Return whether a group here shares variables or objects with `original`, but has different members."""
        for group in self._groups.values():
            is_related = group.overlaps(original) or not set(group.keys).isdisjoint(original.keys)
            if is_related and group.keys != original.keys:
                return True
        return False

    def _restore_group(self, original: Group) -> None:
        """Pickle globals in the same group as in the initializer's snapshot, unless they have changed since."""
        variables = {(owner, name): _read_global(name) for owner, name in original.keys}
        try:
            restored = self._pickle(variables)
        except UnpicklableError:
            return
        if restored.value.version != original.value.version:
            return

        displaced = [key for key in self._remove_overlapping_groups(restored) if key not in variables]
        self._groups[restored.keys] = restored
        for key, obj in variables.items():
            self._record(key, obj)
        self._pending += [restored.value.uses, Uses(globals={name: None for _, name in restored.keys})]

        # Pickle the displaced variables again, with references to the group's objects instead of copies.
        for object_id, (memo_position, _) in restored.mutable.items():
            self._origins[object_id] = (restored.value.version, memo_position)
        for key in displaced:
            self._store_merged(self._pickle({key: self._objects[key]}))

    def _pickle(self, variables: dict[Key, Any]) -> Group:
        what = f"the variable `{self.label(next(iter(variables)))}`"
        return _variables.pack(variables, what, self._origins, self._inputs)

    def snapshot(self, imported: set[str], examined: list[_imports.Import], sends_arguments: bool) -> Snapshot | None:
        """Return the snapshot, or None if it is empty. `examined` are the modules that were searched for changes."""
        versions = self._versions()
        values = self._values()
        # Module variables and `sys.argv` may hold secrets, so they are hidden from other users who can read the job.
        private = {version for key, version in versions.items() if _replica.is_imported(key)}
        modules = _imports.epoch.reachable(imported)
        imports_user_code = modules or any(map(_imports.is_unimported_local, imported))
        # Every worker knows the script's name, so a script without arguments is spared this upload.
        has_arguments_to_send = sends_arguments and len(sys.argv) > 1
        import_checks = _pickle_import_checks(modules) if imports_user_code or has_arguments_to_send else None
        if import_checks:
            values.append(import_checks)
            private.add(import_checks.version)
        if not (versions or values):
            return None
        contents: _replica.Snapshot = {
            "modules": [record.name for record in modules],
            "examined": [record.name for record in examined],
            "imports": import_checks.version if import_checks else None,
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
        # Unpickling an instance can run the user's code, whose variables must be installed by then. So groups with
        # instances come last, and the order of discovery is reversed, which puts dependencies first.
        for keys in sorted(reversed(self._groups), key=self._has_instances):
            versions |= dict.fromkeys(keys, self._groups[keys].value.version)
        return versions

    def _has_instances(self, keys: tuple[Key, ...]) -> bool:
        """Return whether a group of variables may hold instances of the user's classes."""
        is_code = all(issubclass(type(self._objects[key]), (type, *_code.METHOD_TYPES)) for key in keys)
        return not is_code and bool(self._groups[keys].value.uses.classes)


def _global_key(name: str) -> Key:
    return (SCRIPT, ""), name


def _read_global(name: str) -> Any:
    return read_variable(sys.modules[SCRIPT], name)


def _origins_in_imports(changes: dict[Key, Any]) -> dict[int, Origin]:
    """Return the variables whose objects a worker takes from its own imports, by the IDs of those objects."""
    origins: dict[int, Origin] = {each: key for each, key in _imports.epoch.origins.items() if key not in changes}
    if argparse := sys.modules.get("argparse"):
        # argparse compares `SUPPRESS` by identity, so it must not be copied.
        origins[id(argparse.SUPPRESS)] = (("argparse", ""), "SUPPRESS")
    return origins


def _pickle_import_checks(modules: list[_imports.Import]) -> Value:
    """Pickle what a worker needs to repeat and check these imports: `sys.argv`, and the hashes of their variables."""
    hashes = {key: each for record in modules for key, each in record.hashes.items()}
    packed = Pickler(Spool(), set()).pack([list(map(str, sys.argv)), hashes], "`sys.argv`")
    return Value(_variables.private_hash(packed.digest), packed, Uses(), set())


def _is_copied(obj: Any) -> bool:
    """Return whether a function or a class is pickled with variables of its own, which a digest does not cover."""
    if cloudpickle.list_registry_pickle_by_value():
        return True
    if type(obj) is types.FunctionType:
        return not (_code.user_module_of(obj) or _code.has_global_name(obj))
    return isinstance(obj, type) and not (_code.is_tracked_class(obj) or _code.has_global_name(obj))


def _warn_if_often_pickled(label: str) -> None:
    _large_counts[label] = _large_counts.get(label, 0) + 1
    if _large_counts[label] == HINT_SUBMISSIONS:
        warn(f"`{label}` is large, and is pickled again for each submission; share it with `hub.put`, or use `map`")
