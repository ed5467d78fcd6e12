"""Takes the snapshot of a call: the script's globals that its code names, and what has changed in the user's modules.

On a worker, `_replica` installs the versions that differ from those that it installed last, so what an initializer or a
call has set stays until the client changes that variable.
"""

from __future__ import annotations

import contextlib
import contextvars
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
from .._replica import ABSENT, Key, OwnerKey, read_variable
from . import _code, _imports, _variables
from ._code import SCRIPT, Uses
from ._digest import Digest, digest
from ._variables import Value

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
        self.assigned: set[str] = set()
        #: The variables that have been reported as unpicklable.
        self.warned: set[Key] = set()
        self.send = send
        self._captures: dict[tuple[Any, ...], _Capture] = {}

    def snapshot(self, uses: Uses, may_have_changed: bool = True) -> Snapshot | None:
        """Return the state that some code needs, if any. Raises `UnpicklableError` for a variable of the script."""
        key = (*uses.classes, *uses.globals)
        submission = _submission.get() or object()
        with _lock:
            capture = self._captures.pop(key, None)
            if capture is None or not capture.is_current(may_have_changed and capture.submission is not submission):
                capture = _Capture(self, uses)
            capture.submission = submission
            self._captures[key] = capture
            if len(self._captures) > CAPTURES_MAX:
                del self._captures[next(iter(self._captures))]
            return capture.snapshot


def _requested(target: str | types.ModuleType) -> dict[Key, Any]:
    """Return the variables that one entry of the option `send` stands for."""
    name = target.__name__ if isinstance(target, types.ModuleType) else str(target)
    if name != SCRIPT and _code.is_own(name):
        record = _imports.find(name)
        found = {key: read_variable(record.owners[key[0][1]], key[1]) for key in record.baselines}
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
        packed = self.pack(value, what)
        uses = self.uses
        if not self._tracker.tracks_script:
            uses = Uses({kind: None for kind in uses.classes if kind.__module__ != SCRIPT}, uses.globals)
        packed.snapshot = self._tracker.snapshot(uses, may_have_changed)
        packed.epoch = _imports.epoch
        if packed.snapshot:
            packed.jobs |= packed.snapshot.packed.jobs
        return packed

    def reducer_override(self, obj: Any) -> Any:
        if type(obj) is object and (origin := _imports.epoch.origins.get(id(obj))):
            # A module's sentinel is compared by identity, which a copy would lose.
            (module, path), name = origin
            self.imported.add(module)
            return _replica.look_up, (module, f"{path}.{name}" if path else name)
        return super().reducer_override(obj)

    def reduce_own(self, obj: Any) -> Any:
        tracker = self._tracker
        is_tracked = tracker.tracks_script or obj.__module__ != SCRIPT
        if not isinstance(obj, type) and _code.is_global(obj):
            if is_tracked or type(obj) is _code.CachedFunction:
                if obj.__module__ == SCRIPT:
                    self.uses.globals[obj.__qualname__.partition(".")[0]] = None
                else:
                    self.imported.add(obj.__module__)
                return _replica.look_up, (obj.__module__, obj.__qualname__)
        elif is_tracked and isinstance(obj, type):
            with _lock:
                return _replica.owner, (_variables.class_key(obj),)
        elif type(obj) is types.FunctionType and tracker.tracks_script and _code.home_of(obj) == SCRIPT:
            return self.reduce_bound(obj, SCRIPT)
        return super().reduce_own(obj)


class _Capture:
    """Pickles the variables that a call needs, and then those that the code in these pickles names."""

    def __init__(self, tracker: Tracker, uses: Uses) -> None:
        self._tracker = weakref.proxy(tracker)
        self.submission: object = None
        self._globals: list[str] = []
        self._classes: dict[OwnerKey, type] = {}
        self._definitions: list[Value] = []
        #: The version of each variable that has no pickle. With None, workers keep whatever they have.
        self._versions: dict[Key, str | None] = {}
        #: The variables that are pickled together, each group with its pickle and the mutable objects in it.
        self._groups: dict[tuple[Key, ...], tuple[Value, dict[int, Any]]] = {}
        self._objects: dict[Key, Any] = {}
        self._errors: dict[Key, UnpicklableError] = {}
        self._before: dict[Key, Digest | None] = {}
        self._pending = [uses]
        changes = self._changes()
        self._origins = {identity: key for identity, key in _imports.epoch.origins.items() if key not in changes}
        if argparse := sys.modules.get("argparse"):
            # argparse compares `SUPPRESS` by identity, so it must not be copied.
            self._origins[id(argparse.SUPPRESS)] = (("argparse", ""), "SUPPRESS")
        for key, obj in changes.items():
            self._add(key, obj)
        while self._pending:
            self._follow(self._pending.pop(0))
        self._report_errors()
        self.snapshot = self._pack()
        self._imports = self._describe_imports()
        self._digest = digest(self._read(changes))
        if self._digest and (self._has_raced() or any(map(_is_copied, self._digest.held))):
            self._digest = None
        # A capture must not keep a replaced value alive.
        self._objects.clear()
        self._groups.clear()
        self._errors.clear()

    def is_current(self, may_have_changed: bool) -> bool:
        """Return whether another capture is certain to give the same snapshot."""
        if self._imports != self._describe_imports():
            return False
        if not may_have_changed:
            return True
        return self._digest is not None and self._digest == digest(self._read(self._changes()))

    def _has_raced(self) -> bool:
        """Return whether another thread has changed a variable since it was pickled."""
        script = sys.modules[SCRIPT]
        if any(read_variable(script, name) is not self._objects[(SCRIPT, ""), name] for name in self._globals):
            return True
        return any(digest(obj) != self._before[key] for key, obj in self._objects.items())

    def _describe_imports(self) -> object:
        return _imports.epoch, len(_imports.epoch.imports), len(self._tracker.imported)

    def _changes(self) -> dict[Key, Any]:
        changes: dict[Key, Any] = {}
        for name, record in list(_imports.epoch.imports.items()):
            if sys.modules.get(name) is record.module:
                changes |= record.changes()
        for target in self._tracker.send:
            changes |= _requested(target)
        return changes

    def _read(self, changes: dict[Key, Any]) -> list[Any]:
        found = [sys.argv, changes, *(read_variable(sys.modules[SCRIPT], name) for name in self._globals)]
        for kind in self._classes.values():
            found.append({name: read_variable(kind, name) for name in _code.variable_names(kind)})
        return found

    def _label(self, key: Key) -> str:
        if key[0] in self._classes:
            return f"{self._classes[key[0]].__name__}.{key[1]}"
        return _replica.label(key).removeprefix(f"{SCRIPT}.")

    def _follow(self, uses: Uses) -> None:
        self._tracker.assigned |= uses.assigned
        for name in uses.globals:
            if ((SCRIPT, ""), name) not in self._objects:
                self._globals.append(name)
                self._add(((SCRIPT, ""), name), read_variable(sys.modules[SCRIPT], name))
        for kind in uses.classes:
            self._add_class(kind)

    def _add_class(self, kind: Any) -> None:
        self._tracker.classes.add(kind)
        owner = _variables.class_key(kind)
        if owner[0]:
            self._tracker.imported.add(owner[0])
        elif owner not in self._classes:
            self._classes[owner] = kind
            definition, names = _variables.define(kind, _imports.epoch)
            self._definitions.append(definition)
            self._pending.append(definition.uses)
            if kind.__module__ == SCRIPT and _code.is_global(kind):
                # A call that saves an instance with `pickle` needs the class under its name.
                self._pending.append(Uses(globals={kind.__qualname__.partition(".")[0]: None}))
            for name in dict.fromkeys([*names, *_code.variable_names(kind)]):
                self._add((owner, name), read_variable(kind, name))

    def _add(self, key: Key, obj: Any) -> None:
        self._objects[key] = obj
        self._before[key] = digest(obj)
        if obj is ABSENT:
            self._versions[key] = _replica.DELETED
            return
        try:
            value, mutable = self._pickle([key])
        except UnpicklableError as error:
            self._versions[key] = None
            self._errors[key] = error
            return
        self._pending.append(value.uses)
        if value.packed.size() >= HINT_BYTES_MIN:
            _count_large(self._label(key))
        keys = [key]
        for group, (_, others) in list(self._groups.items()):
            if not mutable.keys().isdisjoint(others.keys()):
                keys += group
                del self._groups[group]
        keys.sort()
        self._groups[tuple(keys)] = self._pickle(keys) if len(keys) > 1 else (value, mutable)

    def _pickle(self, keys: list[Key]) -> tuple[Value, dict[int, Any]]:
        variables = {key: self._objects[key] for key in keys}
        what = f"the variable `{self._label(keys[0])}`"
        return _variables.pack(variables, what, self._origins, self._tracker.inputs)

    def _report_errors(self) -> None:
        for key, error in self._errors.items():
            if not _replica.is_imported(key) and key[1] not in self._tracker.assigned:
                raise error
            if key not in self._tracker.warned:
                effect = "workers keep their own value, if they have one"
                warn(f"`{self._label(key)}` cannot be pickled ({error.__cause__ or error}); {effect}")
                self._tracker.warned.add(key)

    def _pack(self) -> Snapshot | None:
        values = list(self._definitions)
        positions = {}
        private = set()
        # Unpickling an instance can run the user's code, which needs the variables that were found after it.
        for keys in sorted(reversed(self._groups), key=self._has_instances):
            value, _ = self._groups[keys]
            values.append(value)
            for position, key in enumerate(keys):
                self._versions[key] = value.version
                positions[key] = position
                if _replica.is_imported(key):
                    private.add(value.version)
        records = self._modules(values)
        needs_argv = records or any(map(_imports.is_importable, self._tracker.imported))
        if not (needs_argv or self._versions or values):
            return None
        imports = None
        if needs_argv:
            hashes = {key: each for record in records for key, each in record.hashes.items()}
            packed = Pickler(Spool(), set()).pack([list(map(str, sys.argv)), hashes], "`sys.argv`")
            imports = _variables.private_hash(packed.digest)
            values.append(Value(imports, packed, Uses(), set()))
            private.add(imports)
        contents = {
            "modules": [record.name for record in records],
            "imports": imports,
            "classes": list(self._classes),
            "versions": self._versions,
            "positions": positions,
        }
        packed = Pickler(Spool(), set()).pack(contents, "the snapshot")
        for value in values:
            packed.refs |= value.packed.refs
            packed.jobs |= value.packed.jobs
        return Snapshot(packed, {value.version: value.packed for value in values}, private)

    def _has_instances(self, keys: tuple[Key, ...]) -> bool:
        is_code = all(issubclass(type(self._objects[key]), (type, *_code.METHOD_TYPES)) for key in keys)
        return not is_code and bool(self._groups[keys][0].uses.classes)

    def _modules(self, values: list[Value]) -> list[_imports.Import]:
        """Return the user's modules that a worker imports before it installs the variables."""
        imported = self._tracker.imported
        imported.update(*(value.imported for value in values))
        imported.update(key[0][0] for key, version in self._versions.items() if version and _replica.is_imported(key))
        for name in sorted(imported):
            if name != SCRIPT and _code.is_own(name):
                _imports.find(name)
        return _imports.epoch.reachable(imported)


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
