"""A worker's copy of the client's variables. It travels with each job, as the module `forge_replica`.

It installs the snapshots of `state._tracker`, in any order. What calls have done to the script's variables stays until
a snapshot shows that the client has changed something. Then all of them are installed afresh, except the initializer's.
It may import only the standard library and cloudpickle.

* A *variable* is a global or a class attribute. Its `Key` is ``(owner, name)``, where the owner is its module or class.
* A *version* is the hash that names a pickle. The pickle holds the objects of one or more variables.
* A *snapshot* lists the version of each variable that a call needs.
"""

from __future__ import annotations

import contextlib
import dataclasses
import functools
import hashlib
import importlib.util
import linecache
import numbers
import re
import sys
import types
import weakref
from collections.abc import Callable, Collection, Iterator, Sequence
from importlib.machinery import ModuleSpec, PathFinder, SourceFileLoader
from pathlib import PurePath
from typing import Any, NamedTuple, TypedDict

import cloudpickle.cloudpickle as cloudpickle

__tracebackhide__ = True

#: Identifies a module or a class: a module's name and a class's path in it, if any; or an empty name and the version of
#: a class's definition.
OwnerKey = tuple[str, str]
#: A variable's module or class, and its name.
Key = tuple[OwnerKey, str]
#: Unpickles a snapshot or a version.
Load = Callable[[str], "Unpickled"]

#: The version of a variable that does not exist.
DELETED = "deleted"
#: The version of a variable that the next snapshot to have it will install again.
_OUTDATED = ""
#: The `__dict__` of an enum's member counts as a variable of the enum, with the member's name and this suffix.
MEMBER_SUFFIX = " (attributes)"
_SCRIPT: OwnerKey = ("__main__", "")
CLASSES_MAX = 1024
#: How many variables and definitions a `_History` remembers.
HISTORY_MAX = 65_536
EVICTED_BYTES_MIN = 1 << 20
#: How deep `plain_hash` looks into containers.
PLAIN_DEPTH_MAX = 3
#: Matches absolute paths, which are expected to differ between machines.
_ABSOLUTE_PATH = re.compile(r"(^|[\s=:])/(?!/\w|\s)")


class Snapshot(TypedDict):
    """The variables of one call."""

    #: The user's modules to import, and those whose changes are all among the `versions`.
    modules: list[str]
    examined: list[str]
    #: The version that has `sys.argv`, and the hashes of the modules' variables after their import.
    imports: str | None
    #: The classes that no import provides. All of their variables are among the `versions`.
    classes: list[OwnerKey]
    #: The name of each of the script's functions, with a token for the run of the cell that has defined it.
    definitions: list[tuple[str, str]]
    #: With None, a variable cannot be pickled.
    versions: dict[Key, str | None]
    #: Where each variable is in the list that its version holds.
    positions: dict[Key, int]


_EMPTY = Snapshot(modules=[], examined=[], imports=None, classes=[], definitions=[], versions={}, positions={})


class Unpickled(NamedTuple):
    """A loaded value, with the size of its pickle and the unpickler's memo."""

    value: Any
    size: int
    memo: Any


class ABSENT:
    """Stands for the value of a variable that does not exist."""


def read_variable(owner: Any, name: str) -> Any:
    """Return a variable of a module or a class, or `ABSENT`."""
    if name.endswith(MEMBER_SUFFIX):
        return vars(owner[name.removesuffix(MEMBER_SUFFIX)])
    return vars(owner).get(name, ABSENT)


def label(key: Key) -> str:
    """Return a variable's dotted name."""
    (module, path), name = key
    return ".".join(filter(None, (module, path, name)))


def module_of(key: Key) -> str:
    (module, _), _ = key
    return module


def is_global(key: Key) -> bool:
    """Return whether a variable is a global of the script."""
    owner, _ = key
    return owner == _SCRIPT


def is_imported(key: Key) -> bool:
    """Return whether a variable belongs to a module that workers import, or to one of its classes."""
    return module_of(key) not in ("", "__main__")


def plain_hash(value: Any, is_user_module: Callable[[str], bool], depth: int = 0) -> str:
    """Return a hash of the numbers, Booleans, strings and relative paths in a value, or "" if it has none.

    The hash covers containers, dataclasses, namespaces, functions' defaults and instances of the user's classes.
    """
    kind = type(value)
    text = ""
    if value is None or kind in (bool, int):
        text = hex(value) if kind is int else repr(value)
    elif issubclass(kind, numbers.Number):
        text = str(value)
    elif kind is str or issubclass(kind, PurePath):
        path = str(value).replace("\\", "/")
        if not _ABSOLUTE_PATH.search(path):
            text = ascii(path)
    elif depth >= PLAIN_DEPTH_MAX:
        return ""
    elif issubclass(kind, (list, tuple)):
        text = "".join(plain_hash(each, is_user_module, depth + 1) for each in value)
    elif issubclass(kind, (set, frozenset)):
        text = "".join(sorted(plain_hash(each, is_user_module, depth + 1) for each in value))
    elif issubclass(kind, dict):
        # The order of the keys may come from a set.
        text = "".join(sorted(plain_hash(item, is_user_module, depth) for item in value.items()))
    elif attributes := _settings_in(value, is_user_module):
        text = plain_hash(attributes, is_user_module, depth)
    return hashlib.sha256(text.encode()).hexdigest()[:16] if text else ""


def _settings_in(value: Any, is_user_module: Callable[[str], bool]) -> list[Any] | dict[str, Any]:
    """Return the attributes of an object that may hold settings, or the defaults of a function."""
    kind = type(value)
    if kind is types.FunctionType:
        return [*(value.__defaults__ or ()), *(value.__kwdefaults__ or {}).values()]
    if dataclasses.is_dataclass(kind):
        return [getattr(value, field.name, None) for field in dataclasses.fields(kind)]
    if kind.__name__ in ("Namespace", "SimpleNamespace") or (
        is_user_module(kind.__module__) and not issubclass(kind, type)
    ):
        # `getattr` could run the user's `__getattr__`.
        with contextlib.suppress(AttributeError):
            return dict(object.__getattribute__(value, "__dict__"))
    return []


class _LoadedVersion:
    """A loaded pickle: the objects of the variables that were pickled together."""

    def __init__(self) -> None:
        self.objects: list[Any] = []
        self.size = 0
        #: For a version of the initializer, all objects in the pickle by position. Other versions may refer to them.
        self.memo: dict[int, Any] = {}


class _Installed(NamedTuple):
    """The version that a variable has, and the loaded pickle that its object came from."""

    version: str
    loaded: _LoadedVersion | None


class _History:
    """Notices that a snapshot contradicts an earlier one, even if calls of other functions have come between them."""

    def __init__(self) -> None:
        self._versions: dict[object, object] = {}
        self._definitions: set[tuple[str, str]] = set()

    def has_changed(self, snapshot: Snapshot) -> bool:
        """Return whether a variable has another version than before, or a function has been defined again."""
        known_names = {name for name, _token in self._definitions}
        new_definitions = set(snapshot["definitions"]) - self._definitions
        is_redefined = any(name in known_names for name, _token in new_definitions)
        differs = any(
            self._versions.get(key, version) != version for key, version in _comparable_parts(snapshot).items()
        )
        # A full history counts as a change, because it has to be cleared and could then miss one.
        is_full = len(self._versions) + len(self._definitions) > HISTORY_MAX
        return is_redefined or differs or is_full

    def restart(self) -> None:
        """Forget the versions. The definitions stay, so that two lambdas can take turns without further restarts."""
        self._versions.clear()
        if len(self._definitions) > HISTORY_MAX // 2:
            self._definitions.clear()

    def add(self, snapshot: Snapshot) -> None:
        self._versions |= _comparable_parts(snapshot)
        self._definitions.update(snapshot["definitions"])


def _comparable_parts(snapshot: Snapshot) -> dict[object, object]:
    """Split a snapshot into the parts that `_History` compares with earlier snapshots.

    Each global of the script is a separate part, because a call names only some of them. Each module and each class is
    one part that maps its variables to their versions, because a snapshot has all changes to a module and all variables
    of a class. Adding or removing a variable thus changes the part too.
    """
    # A module without changes is a part too, so that undoing its last change is noticed.
    parts: dict[object, Any] = {owner: {} for owner in (*snapshot["examined"], *snapshot["classes"])}
    for key, version in snapshot["versions"].items():
        if version is None:
            continue  # The client could not pickle it.
        owner, _name = key
        if is_global(key):
            parts[key] = version
        elif module := module_of(key):
            parts.setdefault(module, {})[key] = version
        else:
            # The owner is a class that the client has sent.
            parts.setdefault(owner, {})[key] = version
    return parts


class Replica:
    """The variables that have been installed in this process."""

    def __init__(self) -> None:
        #: The digest of the snapshot that is installed, and the classes that it defines.
        self.digest: str | None = None
        self.classes: set[type] = set()
        self._history = _History()
        self._installed: dict[Key, _Installed] = {}
        #: What each variable held before its first snapshot.
        self._originals: dict[Key, Any] = {}
        #: Globals that only earlier calls have named. They may be stale, so they are removed from the script for now.
        self._hidden: dict[Key, Any] = {}
        #: The initializer's variables, classes and versions. It runs only once, so they are never hidden or reset.
        self._permanent: set[Key] = set()
        self._permanent_classes: set[OwnerKey] = set()
        self._permanent_versions: set[str | None] = set()
        #: The unpickled versions. An entry lasts as long as `_installed` or `_pinned_versions` refers to it.
        self._loaded_versions: weakref.WeakValueDictionary[str, _LoadedVersion] = weakref.WeakValueDictionary()
        #: Versions that were loaded because another pickle refers to them. They stay alive until `install` ends.
        self._pinned_versions: list[_LoadedVersion] = []
        #: The module or the class that each key stands for.
        self._owner_cache: dict[OwnerKey, Any] = {}
        #: The attribute names of each class that the client has sent, right after its definition was loaded.
        self._defined_attributes: dict[OwnerKey, set[str]] = {}
        #: The `sys.argv` of a call whose snapshot has none.
        self.inherited_argv = list(sys.argv)
        #: Unpickles a version of the current job. Set by `install`.
        self._load: Load

    def install(self, digest: str | None, load: Load, is_initializer: bool = False) -> None:
        """Install the snapshot with this digest, using `load` to unpickle it. None stands for an empty snapshot."""
        # If a step fails, no snapshot counts as installed, and so the next call starts again.
        self.digest = None
        self.classes = set()
        self._load = load
        snapshot: Snapshot = load(digest).value if digest else _EMPTY
        if is_initializer:
            self._make_permanent(snapshot)

        # First undo what earlier snapshots and calls have left behind.
        self._show_hidden_globals()
        if self._history.has_changed(snapshot):
            self._reset_script()
            self._history.restart()
        self._history.add(snapshot)

        # Modules and classes have to exist before their variables can be set.
        self._import_modules(snapshot)
        self.classes = {self.owner(key) for key in snapshot["classes"]}
        self._undo_reverted_changes(snapshot)
        self._install_changed(snapshot)
        self._pinned_versions.clear()

        self._hide_other_calls_globals(snapshot)
        self._limit_classes()
        self.digest = digest

    def _make_permanent(self, snapshot: Snapshot) -> None:
        """Exempt the variables of the initializer's snapshot from being hidden or reset."""
        self._permanent = set(snapshot["versions"])
        self._permanent_classes = set(snapshot["classes"])
        self._permanent_versions = {version for key, version in snapshot["versions"].items() if is_global(key)}

    def _show_hidden_globals(self) -> None:
        while self._hidden:
            key, obj = self._hidden.popitem()
            self._assign(key, obj)

    def _reset_script(self) -> None:
        """Discard what calls have done to the variables of the script and of its classes, except the initializer's."""
        for key in self._originals.keys() - self._permanent:
            if is_global(key):
                self._uninstall(key)
            elif not is_imported(key):
                # An attribute of a script's class. Instances may still use it, so it stays until a snapshot has it.
                self._installed[key] = _Installed(_OUTDATED, None)
        for owner in self._defined_attributes.keys() - self._permanent_classes:
            for name in vars(self.owner(owner)).keys() - self._defined_attributes[owner]:
                if (owner, name) not in self._originals:  # A call has created it.
                    self._assign((owner, name), ABSENT)

    def _undo_reverted_changes(self, snapshot: Snapshot) -> None:
        """Restore the variables of modules and classes that an earlier snapshot has changed, and this one does not."""
        for key in self._installed.keys() - snapshot["versions"].keys():
            owner, _ = key
            if module_of(key) in snapshot["examined"] or owner in snapshot["classes"]:
                self._uninstall(key)

    def _install_changed(self, snapshot: Snapshot) -> None:
        """Install each variable whose version in the snapshot is not the installed one."""
        for key, version in snapshot["versions"].items():
            if is_imported(key) and module_of(key) not in sys.modules:
                continue  # Its import has failed.
            self._originals.setdefault(key, self._read(key))
            installed = self._installed.get(key)
            is_current = installed is not None and installed.version == version
            if version and not is_current:
                self._install(key, version, snapshot["positions"].get(key, 0))

    def _hide_other_calls_globals(self, snapshot: Snapshot) -> None:
        """Move the globals that only earlier snapshots had out of the script, since they may be stale."""
        for key in self._installed.keys() - snapshot["versions"].keys() - self._permanent:
            if is_global(key) and self._has_installed_object(key):
                self._hidden[key] = self._read(key)
                self._assign(key, self._originals[key])

    def _has_installed_object(self, key: Key) -> bool:
        """Return whether a variable still has the object that was installed, and not one that a call assigned."""
        loaded = self._installed[key].loaded
        obj = self._hidden.get(key, self._read(key))
        return loaded is not None and any(obj is each for each in loaded.objects)

    def _install(self, key: Key, version: str, position: int) -> None:
        """Give a variable the object at `position` in the pickle of a version, or delete it."""
        if version == DELETED:
            # Keep a global that no snapshot has installed: the initializer may have created it, unseen by the client.
            if key in self._installed or not is_global(key):
                self._assign(key, ABSENT)
            self._installed[key] = _Installed(version, None)
            return
        # Drop the previous value before loading the new one, so that the two need not fit into memory together.
        # The attribute of a class stays, because instances may use it meanwhile.
        self._installed[key] = _Installed(_OUTDATED, None)
        (_, class_path), _ = key
        if not class_path:
            self._assign(key, self._originals[key])
        loaded = self._load_version(version)
        self._assign(key, loaded.objects[position])
        self._installed[key] = _Installed(version, loaded)

    def _uninstall(self, key: Key) -> None:
        """Give a variable the value that it had before any snapshot."""
        self.digest = None
        self._installed.pop(key, None)
        self._hidden.pop(key, None)
        self._assign(key, self._originals[key])

    def _read(self, key: Key) -> Any:
        owner, name = key
        return read_variable(self.owner(owner), name)

    def _assign(self, key: Key, obj: Any) -> None:
        """Set a variable, or delete it if `obj` is `ABSENT`."""
        owner, name = key
        if obj is self._read(key):
            return
        if obj is ABSENT:
            delattr(self.owner(owner), name)
        elif name.endswith(MEMBER_SUFFIX):
            # The variable stands for the `__dict__` of an enum's member.
            member = self.owner(owner)[name.removesuffix(MEMBER_SUFFIX)]
            object.__setattr__(member, "__dict__", obj)
        else:
            setattr(self.owner(owner), name, obj)

    def _original(self, key: Key) -> Any:
        """Return what a variable held before any snapshot. The first call for it records that."""
        return self._originals.setdefault(key, self._read(key))

    def _load_version(self, version: str) -> _LoadedVersion:
        """Return the objects of a version, and unpickle them only if they are not in memory already."""
        loaded = self._loaded_versions.get(version)
        if loaded is None:
            loaded = _LoadedVersion()
            loaded.objects, loaded.size, memo = self._load(version)
            if version in self._permanent_versions:
                # Later pickles may refer to the initializer's objects by their positions in the memo. They never refer
                # to bytes, strings or tuples, which may hold the raw data of a model, so those are not retained.
                loaded.memo = {at: obj for at, obj in memo.copy().items() if type(obj) not in (bytes, str, tuple)}
            self._loaded_versions[version] = loaded
        return loaded

    def dereference(self, origin: Any) -> Any:
        """Return an object that a pickle refers to, either by a version and a memo position, or by a variable's key."""
        match origin:
            case (str(version), int(position)):
                loaded = self._load_version(version)
                self._pinned_versions.append(loaded)
                return loaded.memo[position]
        return self._original(origin)

    def owner(self, key: OwnerKey) -> Any:
        """Return the module or the class that a key stands for. It is looked up only once."""
        if key not in self._owner_cache:
            self._owner_cache[key] = self._look_up_owner(key)
        return self._owner_cache[key]

    def _look_up_owner(self, key: OwnerKey) -> Any:
        match key:
            case ("", definition_version):
                # No import provides this class, so the client has sent its definition.
                (kind,) = self._load_version(definition_version).objects
                self._defined_attributes[key] = set(vars(kind))
                return kind
            case (module, ""):
                return importlib.import_module(module)
            case (module, class_path):
                # Take the class that the import has defined, even if a snapshot has since assigned another to its name.
                outer_path, _, name = class_path.rpartition(".")
                return self._original(((module, outer_path), name))

    def _import_modules(self, snapshot: Snapshot) -> None:
        """Import the missing modules with the client's `sys.argv`, and warn of variables that come out differently."""
        sys.argv = list(self.inherited_argv)
        if not snapshot["imports"]:
            return
        try:
            sys.argv, hashes = self._load(snapshot["imports"]).value
        except PermissionError:
            # A colleague is reproducing this call. Without modules to import, it may well work without the arguments.
            if snapshot["modules"]:
                raise
            print(
                "warning: `sys.argv` lacks the script's arguments, which only the job's submitter can read",
                file=sys.stderr,
            )
            return
        missing = [name for name in snapshot["modules"] if name not in sys.modules]
        if missing:
            self._import_afresh(missing)
        newly_imported = {name for name in missing if name in sys.modules}
        for key, expected in hashes.items():
            if module_of(key) in newly_imported and key not in snapshot["versions"]:
                self._check_import(key, expected, snapshot["modules"])

    def _import_afresh(self, names: list[str]) -> None:
        """Import modules as a new worker would, so that ``from config import RATE`` gets the original value."""
        with contextlib.ExitStack() as restore:
            # Undo the snapshots' changes to other modules for the duration of the imports.
            for key in filter(is_imported, self._installed):
                restore.callback(self._assign, key, self._read(key))
                self._assign(key, self._originals[key])
            # `names` lists dependencies first. The reverse order enters an import cycle where the client entered it.
            for name in reversed(names):
                # If an import fails, a call that needs the module repeats the import and gets the error.
                with contextlib.suppress(Exception):
                    importlib.import_module(name)

    def _check_import(self, key: Key, expected: str, user_modules: list[str]) -> None:
        """Warn if this worker's import has given a variable another `plain_hash` than the client's."""
        if plain_hash(self._read(key), user_modules.__contains__) != expected:
            (module, class_path), _ = key
            fix = f'to send yours, use `hub.options(send="{module if class_path else label(key)}")`'
            print(
                f"ForgeWarning: `{label(key)}` got a different value when the worker imported its module; {fix}",
                file=sys.stderr,
            )

    def _limit_classes(self) -> None:
        """Forget the oldest of the script's classes that the current snapshot does not use."""
        unused = [kind for (module, _), kind in self._owner_cache.items() if not module and kind not in self.classes]
        for kind in unused[:-CLASSES_MAX]:
            self.forget_class(kind)

    def forget_class(self, kind: type) -> None:
        """Have the next snapshot that needs a class install all of its attributes again."""
        for owner in [key for key, each in self._owner_cache.items() if each is kind]:
            del self._owner_cache[owner]
            self._defined_attributes.pop(owner, None)
            for table in (self._installed, self._originals):
                for name in [name for variable_owner, name in table if variable_owner == owner]:
                    del table[owner, name]

    def evict(self, needed: Collection[str]) -> None:
        """Free the large versions that are not `needed`, except where a call has assigned something else."""
        for key, (version, loaded) in list(self._installed.items()):
            is_unwanted = loaded and loaded.size >= EVICTED_BYTES_MIN and version not in needed
            if is_unwanted and self._has_installed_object(key):
                self._uninstall(key)


current = Replica()
#: The classes that `make_class` has made, and those of them that have no attributes yet.
made: weakref.WeakSet[type] = weakref.WeakSet()
_empty: weakref.WeakSet[type] = weakref.WeakSet()
_sentinels: dict[str, object] = {}

# Pickles call the following functions.


def owner(key: OwnerKey) -> Any:
    return current.owner(key)


def look_up(module: str, path: str) -> Any:
    found = functools.reduce(getattr, path.split("."), current.owner((module, "")))
    return getattr(found, "__func__", found)


def sentinel(name: str) -> object:
    """Return the one object that stands for the script's ``name = object()`` in all pickles."""
    return _sentinels.setdefault(name, object())


def make_function(code: types.CodeType, module: str) -> types.FunctionType:
    cells = tuple(types.CellType() for _ in code.co_freevars)
    return types.FunctionType(code, vars(current.owner((module, ""))), closure=cells)


def make_cached(wrapped: Callable[..., Any], parameters: dict[str, Any]) -> Any:
    return functools.lru_cache(**parameters)(wrapped)


def make_single_dispatch(registry: dict[type, Any]) -> Any:
    dispatcher = functools.singledispatch(registry[object])
    for kind, implementation in registry.items():
        dispatcher.register(kind, implementation)
    return dispatcher


def make_class(make: Callable[..., type], *arguments: Any) -> type:
    """Create an empty class with cloudpickle's function `make`, or return the class if it exists here already."""
    *_, tracking_id, _extra = arguments
    kind: type | None = cloudpickle._DYNAMIC_CLASS_TRACKER_BY_ID.get(tracking_id)
    if kind is None:
        with _without_class_hooks():
            kind = make(*arguments)
        made.add(kind)
        _empty.add(kind)
    return kind


def fill_class(kind: type, state: Any) -> None:
    """Set the attributes of a class that `make_class` has just made. An earlier one keeps its own."""
    if kind in _empty:
        _empty.remove(kind)
        cloudpickle._class_setstate(kind, state[:2])


def fill_copied_class(kind: type, state: Any) -> None:
    """Fill in a class that a pickle has a copy of, unless the snapshot defines it. cloudpickle makes it only once."""
    if kind not in current.classes:
        current.forget_class(kind)
        cloudpickle._class_setstate(kind, state)


@contextlib.contextmanager
def _without_class_hooks() -> Iterator[None]:
    """Disable the script's hooks for new classes. They have run on the client, and the snapshot has their effects."""
    with contextlib.ExitStack() as restore:
        for kind in list(made):
            is_metaclass = issubclass(kind, type)
            hooks = ("__new__", "__init__") if is_metaclass else ("__init_subclass__",)
            for hook in hooks:
                if hook in vars(kind):
                    restore.callback(setattr, kind, hook, vars(kind)[hook])
                    delattr(kind, hook)
        yield


class _SourceFinder:
    """Imports modules from the source that the client has imported, if their files have been edited since."""

    def __init__(self) -> None:
        self.sources: dict[str, bytes] = {}

    def find_spec(self, name: str, path: Sequence[str] | None, target: Any = None) -> ModuleSpec | None:
        spec = PathFinder.find_spec(name, path, target) if name in self.sources else None
        if spec and type(spec.loader) is SourceFileLoader:
            spec.loader = _SourceLoader(name, spec.loader.path)
        return spec


class _SourceLoader(SourceFileLoader):
    def get_code(self, name: str) -> types.CodeType | None:
        """Compile the client's source if the file differs from it, and have tracebacks show that source."""
        source = _finder.sources[name]
        if source == self.get_data(self.path):
            return super().get_code(name)
        lines = importlib.util.decode_source(source).splitlines(keepends=True)
        linecache.cache[self.path] = (len(source), None, lines, self.path)
        return compile(source, self.path, "exec", dont_inherit=True)


_finder = _SourceFinder()


def use_sources(sources: dict[str, bytes]) -> None:
    """Have these modules imported from this source."""
    _finder.sources |= sources
    if _finder not in sys.meta_path:
        sys.meta_path.insert(0, _finder)
