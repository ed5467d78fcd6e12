"""A worker's copy of the client's variables. It travels with each job, as the module `forge_replica`.

It installs the snapshots of `state._tracker`, in any order. It compares a variable's version with the one that it
installed last, and never looks at the value, so what calls have done stays until the client changes that variable.
It may import only the standard library and cloudpickle.
"""

from __future__ import annotations

import contextlib
import copy
import functools
import importlib.util
import itertools
import linecache
import marshal
import random
import re
import sys
import types
import weakref
import zlib
from collections.abc import Callable, Collection, Iterable, Iterator, Sequence
from importlib.machinery import ModuleSpec, PathFinder, SourceFileLoader
from typing import Any

import cloudpickle.cloudpickle as cloudpickle

__tracebackhide__ = True

#: Identifies a module or a class: a module's name and a class's path in it, if any; or an empty name and the version of
#: a class's definition.
OwnerKey = tuple[str, str]
#: A variable's module or class, and its name.
Key = tuple[OwnerKey, str]
#: Unpickles a snapshot or a version, and returns it with the size of its pickle.
Load = Callable[[str], tuple[Any, int]]

#: The versions that have no pickle. `IMPORTED` is followed by a checksum.
DELETED = "deleted"
IMPORTED = "imported"
#: The `__dict__` of an enum's member counts as a variable of the enum, with the member's name and this suffix.
MEMBER_SUFFIX = " (attributes)"
CLASSES_MAX = 1024
EVICTED_BYTES_MIN = 1 << 20
#: About how many items of an imported value its checksum covers.
CHECKED_ITEMS_MAX = 1000
#: Matches absolute paths, which are expected to differ between machines.
_ABSOLUTE_PATH = re.compile(r"(^|[\s=:])/(?!/\w)")
_GENERATOR_TYPES = {
    ("random", "Random"),
    ("numpy.random._generator", "Generator"),
    ("numpy.random.mtrand", "RandomState"),
}
SEED_EACH_CALL = "different calls can draw the same numbers; pass each call its own seed or generator"


class ABSENT:
    """Stands for the value of a variable that does not exist."""


def read_variable(owner: Any, name: str) -> Any:
    """Return a variable of a module or a class, or `ABSENT`."""
    if name.endswith(MEMBER_SUFFIX):
        return vars(owner[name.removesuffix(MEMBER_SUFFIX)])
    return vars(owner).get(name, ABSENT)


def is_generator(obj: Any) -> bool:
    """Return whether this is a random number generator."""
    return (str(type(obj).__module__), type(obj).__name__) in _GENERATOR_TYPES


def imported_version(value: Any, module: str) -> str:
    """Return the version of a variable that workers get by import. Its checksum is too short to reveal a secret."""
    if is_generator(value):
        return f"{IMPORTED} {copy.deepcopy(value).random():.6f}"
    checksum = 0
    found = [value]
    for each in found:
        if type(each) in (type(None), bool, int, float):
            checksum = zlib.crc32(marshal.dumps(each, 2), checksum)
        elif type(each) is str:
            text = each.replace("\\", "/")
            if not _ABSOLUTE_PATH.search(text):
                checksum = zlib.crc32(marshal.dumps(text, 2), checksum)
        elif len(found) < CHECKED_ITEMS_MAX:
            found += itertools.islice(_plain_parts(each, module), CHECKED_ITEMS_MAX)
    return f"{IMPORTED} {checksum & 0xFFF}"


def _plain_parts(obj: Any, module: str) -> Iterable[Any]:
    """Return what a container or a record holds. Other objects, such as locks, may differ between processes."""
    kind = type(obj)
    if issubclass(kind, dict):
        # The order of the keys may come from a set, or from the listing of a folder.
        keys = _sorted_keys(dict.keys(obj))
        return [dict.__len__(obj), *keys, *(dict.get(obj, key) for key in keys)]
    if kind in (set, frozenset):
        return [len(obj), *_sorted_keys(obj)]
    if kind in (list, tuple):
        return itertools.chain([len(obj)], obj)
    if kind is getattr(sys.modules.get("numpy"), "ndarray", None):
        return [*obj.shape, *obj.flat[:CHECKED_ITEMS_MAX].tolist()]
    is_record = kind.__module__ == module or kind.__name__ in ("Namespace", "SimpleNamespace")
    if is_record or "__dataclass_fields__" in vars(kind):
        with contextlib.suppress(AttributeError):
            attributes = object.__getattribute__(obj, "__dict__")
            return [attributes.get(name) for name in _sorted_keys(attributes) if not str(name).startswith("_")]
    return ()


def _sorted_keys(keys: Collection[Any]) -> list[Any]:
    if len(keys) > CHECKED_ITEMS_MAX:
        return []
    return sorted((key for key in list(keys) if type(key) in (str, int)), key=repr)


class _Value:
    """A loaded pickle: a variable's object, followed by the objects in it to which other pickles can refer."""

    def __init__(self) -> None:
        self.objects: list[Any] = []
        self.size = 0
        self.dependencies: set[_Value] = set()


class Replica:
    """The variables that have been installed in this process."""

    def __init__(self) -> None:
        #: The digest of the snapshot that is installed, and the classes that it defines.
        self.digest: str | None = None
        self.classes: set[type] = set()
        self._installed: dict[Key, tuple[str, _Value | None]] = {}
        #: What each variable held before its first snapshot.
        self._originals: dict[Key, Any] = {}
        self._values: weakref.WeakValueDictionary[str, _Value] = weakref.WeakValueDictionary()
        self._owners: dict[OwnerKey, Any] = {}
        self._cache_versions: dict[Key, list[str]] = {}
        self._loading: list[_Value] = []
        self._load: Load

    def install(self, digest: str | None, load: Load) -> None:
        """Make the variables of a snapshot current. A call without one uses none of the user's code."""
        self.digest = None
        self.classes = set()
        if digest is None:
            return
        self._load = load
        snapshot, _ = load(digest)
        self._import(snapshot["modules"])
        self.classes = {self.owner(key) for key in snapshot["classes"]}
        for key, version in snapshot["versions"].items():
            if not version:
                self._original(key)
            elif key not in self._installed or self._installed[key][0] != version:
                self._install(key, version)
        for key in list(self._installed):
            # If the snapshot lists all variables of an owner, any other was added by a later snapshot.
            if key not in snapshot["versions"] and key[0] in snapshot["listed"]:
                self._uninstall(key)
        for key, version in snapshot["caches"].items():
            if self._cache_versions.get(key, version) != version and (not key[0][0] or key[0][0] in sys.modules):
                _clear_cache(getattr(self.owner(key[0]), key[1], None))
            self._cache_versions[key] = version
        for key, expected in snapshot["subclasses"].items():
            kind = self.owner(key)
            if (found := subclass_names(kind)) != expected:
                problem = f"`{kind.__name__}.__subclasses__()` is {found} on this worker, but {expected} on the client"
                print(f"warning: {problem}; keep the classes in a list instead", file=sys.stderr)
        self._limit_classes()
        self.digest = digest

    def _install(self, key: Key, version: str) -> None:
        is_first = key not in self._installed
        original = self._original(key)
        value = None
        if version.startswith(IMPORTED):
            if not is_first:
                self._assign(key, original)
            else:
                _check_import(key, original, version)
        elif version == DELETED:
            # An initializer may have created a variable of the script in a way that the client cannot see.
            if not (is_first and key[0] == ("__main__", "")):
                self._assign(key, ABSENT)
        else:
            # Drop the previous value before loading the new one, so that the two need not fit into memory together.
            self._installed[key] = ("", None)
            if not key[0][1]:
                self._assign(key, original)
            value = self._value(version)
            self._assign(key, value.objects[0])
        self._installed[key] = (version, value)

    def _uninstall(self, key: Key) -> None:
        self.digest = None
        if not self._installed.pop(key)[0].startswith(IMPORTED):
            self._assign(key, self._originals[key])

    def _read(self, key: Key) -> Any:
        return read_variable(self.owner(key[0]), key[1])

    def _assign(self, key: Key, obj: Any) -> None:
        if obj is self._read(key):
            return
        if obj is ABSENT:
            delattr(self.owner(key[0]), key[1])
        elif key[1].endswith(MEMBER_SUFFIX):
            member = self.owner(key[0])[key[1].removesuffix(MEMBER_SUFFIX)]
            object.__setattr__(member, "__dict__", obj)
        else:
            setattr(self.owner(key[0]), key[1], obj)

    def _original(self, key: Key) -> Any:
        return self._originals.setdefault(key, self._read(key))

    def _value(self, version: str) -> _Value:
        value = self._values.get(version)
        if value is None:
            value = _Value()
            self._loading.append(value)
            try:
                value.objects, value.size = self._load(version)
            finally:
                self._loading.pop()
            self._values[version] = value
        return value

    def dereference(self, place: str | OwnerKey, position: Any) -> Any:
        """Return an object of another version, or of an imported variable, for the pickle that is being loaded."""
        if not isinstance(place, str):
            return self._original((place, position))
        dependency = self._value(place)
        self._loading[-1].dependencies.add(dependency)
        return dependency.objects[position]

    def owner(self, key: OwnerKey) -> Any:
        """Return a module or a class."""
        if key not in self._owners:
            module, path = key
            if not module:
                self._owners[key] = self._value(path).objects[0]
            elif not path:
                self._owners[key] = importlib.import_module(module)
            else:
                outer, _, name = path.rpartition(".")
                self._owners[key] = self._original(((module, outer), name))
        return self._owners[key]

    def _import(self, modules: list[str]) -> None:
        """Import modules as a new worker would, so that ``from config import RATE`` gets the original value."""
        missing = [name for name in modules if name not in sys.modules]
        if not missing:
            return
        with contextlib.ExitStack() as restore:
            for key, (version, _) in self._installed.items():
                if key[0][0] not in ("", "__main__") and not version.startswith(IMPORTED):
                    restore.callback(self._assign, key, self._read(key))
                    self._assign(key, self._originals[key])
            for name in missing:
                before = _seeded_generators()
                importlib.import_module(name)
                for library, _ in sorted(_seeded_generators() - before):
                    problem = f"importing `{name}` seeds `{library}` on each worker"
                    print(f"warning: {problem}, so {SEED_EACH_CALL}", file=sys.stderr)

    def _limit_classes(self) -> None:
        unused = [kind for key, kind in self._owners.items() if not key[0] and kind not in self.classes]
        for kind in unused[:-CLASSES_MAX]:
            self.forget_class(kind)

    def forget_class(self, kind: type) -> None:
        """Have the next snapshot that needs a class install all of its attributes again."""
        for owner in [key for key, each in self._owners.items() if each is kind]:
            del self._owners[owner]
            for table in (self._installed, self._originals, self._cache_versions):
                for key in [key for key in table if key[0] == owner]:
                    del table[key]

    def evict(self, needed: Collection[str]) -> None:
        """Free the large versions that are not `needed`, except where a call has assigned something else."""
        for key, (version, value) in list(self._installed.items()):
            is_unwanted = value and value.size >= EVICTED_BYTES_MIN and version not in needed
            if value and is_unwanted and self._read(key) is value.objects[0]:
                self._uninstall(key)

    def undo(self) -> None:
        """Give all variables their original values, after a call was repeated in the client's own process."""
        for key, original in self._originals.items():
            self._assign(key, original)


def _seeded_generators() -> set[tuple[str, object]]:
    """Return the module and the state of each global generator that shows signs of having been seeded."""
    seeded: set[tuple[str, object]] = set()
    *words, position = random.getstate()[1]
    # Seeding leaves a Mersenne Twister at the end of its state, and the next draw moves it to the start.
    if position == len(words):
        seeded.add(("random", tuple(words)))
    # `numpy.random.seed` discards the seed sequence that came from the operating system.
    with contextlib.suppress(KeyError, AttributeError):
        bits = sys.modules["numpy.random.mtrand"]._rand._bit_generator
        if bits._seed_seq is None:
            seeded.add(("numpy.random", bits.state["state"]["key"].tobytes()))
    return seeded


def _check_import(key: Key, value: Any, version: str) -> None:
    """Compare an imported value with the client's `version`. A generator should differ, and all else should agree."""
    name = ".".join(filter(None, (*key[0], key[1])))
    agrees = version == imported_version(value, key[0][0])
    if is_generator(value):
        if agrees:
            print(f"warning: each worker's import gives `{name}` the same seed, so {SEED_EACH_CALL}", file=sys.stderr)
    elif not agrees:
        problem = f"importing its module gave `{name}` another value on this worker than on the client"
        fix = "if they should agree, import `forge_hub` before your modules, or pass it as an argument"
        print(f"warning: {problem}; {fix}", file=sys.stderr)


def subclass_names(kind: type) -> list[str]:
    subclasses: list[type] = type.__subclasses__(kind)
    return [each.__name__ for each in subclasses]


def _clear_cache(function: Any) -> None:
    if hasattr(function, "cache_clear"):
        function.cache_clear()
    elif hasattr(function, "recompile"):
        # numba compiles the values of globals into a function.
        function.recompile()


current = Replica()
#: The classes that `make_class` has made, and those of them that have no attributes yet.
made: weakref.WeakSet[type] = weakref.WeakSet()
_empty: weakref.WeakSet[type] = weakref.WeakSet()

# Pickles call the following functions.


def owner(key: OwnerKey) -> Any:
    return current.owner(key)


def look_up(module: str, path: str) -> Any:
    found = functools.reduce(getattr, path.split("."), current.owner((module, "")))
    return getattr(found, "__func__", found)


def make_function(code: types.CodeType, module: str) -> types.FunctionType:
    cells = tuple(types.CellType() for _ in code.co_freevars)
    return types.FunctionType(code, vars(current.owner((module, ""))), closure=cells)


def make_cached(wrapped: Callable[..., Any], parameters: dict[str, Any]) -> Any:
    return functools.lru_cache(**parameters)(wrapped)


def make_jitted(kind: Any, state: dict[str, Any]) -> Any:
    return kind._rebuild(**state)


def make_single_dispatch(registry: dict[type, Any]) -> Any:
    dispatcher = functools.singledispatch(registry[object])
    for kind, implementation in registry.items():
        dispatcher.register(kind, implementation)
    return dispatcher


def make_class(make: Callable[..., type], *arguments: Any) -> type:
    """Return the class that one of cloudpickle's functions makes, unless this process has it already."""
    kind: type | None = cloudpickle._DYNAMIC_CLASS_TRACKER_BY_ID.get(arguments[-2])
    if kind is None:
        with _without_class_hooks():
            kind = make(*arguments)
        made.add(kind)
        _empty.add(kind)
    return kind


def fill_class(kind: type, state: Any) -> None:
    if kind in _empty:
        _empty.remove(kind)
        attributes, slots, members = state
        cloudpickle._class_setstate(kind, (attributes, slots))
        if members:
            for name, member in getattr(kind, "__members__", {}).items():
                vars(member).update(members[name])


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
            for hook in ("__new__", "__init__") if issubclass(kind, type) else ("__init_subclass__",):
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
