"""Pickles calls for `_remote`, and loads what they return.

A call is one pickle, as in a process pool, so it gets copies and they keep their identities. It refers to what is not
copied: the definitions of the script, shared values, and the results of other jobs.
"""

from __future__ import annotations

import functools
import io
import os
import pathlib
import pickle
import pkgutil
import re
import sys
import types
import weakref
from collections.abc import Callable
from dataclasses import dataclass, field
from typing import Any, Generic, NoReturn, TypeVar

from ..errors import UnpicklableError
from ..files._blobs import digest_of
from ..files._inputs import Inputs
from ..files._spool import SHARED_BYTES_MIN, Part, Span, Spool, Writer
from ..jobs._job import Job
from ..project._environment import RecordingPickler
from . import _remote

T = TypeVar("T")

#: A value without these needs no `_Unpickler`, which is slower to start.
_SPECIAL_NAMES = re.compile(f"{_remote.FILL_CLASS}|PosixPath".encode())
_CachedFunction = type(functools.cache(abs))
_sent_classes: weakref.WeakSet[type] = weakref.WeakSet()
#: On Windows, `os` gets its contents from modules that a worker lacks or must not use. This has their names, by ID.
_PORTABLE_NAMES = {
    id(value): f"{module}:{name}"
    for module in (("os.path", "os") if os.name == "nt" else ())
    for name, value in vars(sys.modules[module]).items()
    if name in sys.modules[module].__all__ and (value is os.path or (callable(value) and not isinstance(value, type)))
}


@dataclass
class Packed:
    """A pickle with its out-of-band buffers, and the shared values and jobs that it refers to."""

    stream: list[Part] = field(default_factory=list)
    buffers: list[Part] = field(default_factory=list)
    refs: dict[str, Packed] = field(default_factory=dict)
    jobs: dict[str, Job[Any]] = field(default_factory=dict)
    #: The path, the mode and the contents of each input file that only this call has.
    files: list[tuple[str, int, list[Part]]] = field(default_factory=list)

    @functools.cached_property
    def digest(self) -> str:
        parts = [
            (part.piece.digest, *part[1:]) if isinstance(part, Span) else part for part in self.stream + self.buffers
        ]
        return digest_of(repr(parts).encode())


class Ref(Generic[T]):
    """A value that calls share. `Client.put` returns one.

    Wherever it occurs in a function or its arguments, a call finds the value instead.
    """

    def __init__(self, value: T) -> None:
        self._imported: set[str] = set()
        pickler = Pickler(Spool(), self._imported)
        self._packed, self._classes = pickler.pack(value, "the value"), pickler.classes
        self._type = type(value).__name__

    def __repr__(self) -> str:
        return f"<Ref to {self._type} {self._packed.digest[-8:]}>"

    def __deepcopy__(self, _: object) -> Ref[T]:
        return self

    def __reduce__(self) -> NoReturn:
        raise TypeError("a Ref can be passed only to calls that run on the hub")


class Script:
    """The top-level functions and classes of `__main__` that calls have used, with their globals as they were then.

    They are a series of pickles with one memo, which a worker loads once, as it would import a module. Without
    `shares_globals`, only cached functions are, and the rest is copied with each call, as loky does.
    """

    def __init__(self, imported: set[str], shares_globals: bool, inputs: Inputs) -> None:
        self.definitions: list[Packed] = []
        self._shares_globals = shares_globals
        self._pickler = Pickler(Spool(), imported, inputs=inputs)
        #: By ID. The pickler's memo keeps the objects alive.
        self._numbers: dict[int, int] = {}
        #: False once a definition has failed, after which no other can be added.
        self.is_intact = True

    def owns(self, obj: Any) -> bool:
        return (
            (self._shares_globals or type(obj) is _CachedFunction) and is_global(obj) and obj.__module__ == "__main__"
        )

    def define(self, obj: Any) -> int:
        """Add a definition unless it is there, and return its number."""
        if id(obj) not in self._numbers:
            self.is_intact = False
            what = f"`{obj.__name__}`" if hasattr(obj, "__name__") else "the initializer"
            self.definitions.append(self._pickler.pack(obj, f"{what}, or a variable that it uses,"))
            self._numbers[id(obj)], self.is_intact = len(self._numbers), True
        return self._numbers[id(obj)]

    def reassigned(self) -> str | None:
        """Return the name of a global that has been assigned since it was sent."""
        main, sent = vars(sys.modules["__main__"]), self._pickler.main_globals
        return next((name for name, value in sent.items() if main.get(name, value) is not value), None)


def is_global(obj: Any) -> bool:
    """Return whether this is a function or a class that its module has under its name."""
    if not issubclass(type(obj), (type, types.FunctionType, types.BuiltinFunctionType, _CachedFunction)):
        return False
    found: Any = sys.modules.get(obj.__module__)
    for name in obj.__qualname__.split("."):
        found = getattr(found, name, None)
    return getattr(found, "__func__", found) is obj


def _is_cached_by_value(obj: Any) -> bool:
    return type(obj) is _CachedFunction and (obj.__module__ == "__main__" or "<locals>" in obj.__qualname__)


class Pickler(RecordingPickler):
    """Writes pickles to a spool. `inputs` checks the paths in them, and `reduce` can override how an object is sent."""

    def __init__(
        self,
        spool: Spool,
        imported: set[str],
        script: Script | None = None,
        inputs: Inputs | None = None,
        reduce: Callable[[Any], Any] | None = None,
    ) -> None:
        self._writer = Writer(spool)
        super().__init__(self._writer, imported, self._writer.is_in_band)
        self._script, self._inputs, self._reduce = script, inputs, reduce
        self.classes: list[type] = []
        self.main_globals: dict[str, Any] = {}

    def follow(self, first: Pickler) -> None:
        """Refer to the objects that another pickler has written, whose pickle thus has to be loaded first."""
        self.memo: Any = first.memo
        self.globals_ref: dict[int, Any] = dict(first.globals_ref)

    def pack(self, value: Any, what: str) -> Packed:
        """Pickle a value, or raise `UnpicklableError` about `what` it is."""
        packed = self._packed = Packed()
        try:
            self.dump(value)
        except (UnpicklableError, OSError, Warning):
            raise
        except Exception as error:
            fix = "create generators, files, locks and connections inside the function or an initializer"
            raise UnpicklableError(f"{what} cannot be pickled: {error}", "unpicklable", [fix]) from error
        packed.stream, packed.buffers = self._writer.take()
        if (
            self._inputs
            and self._inputs.warns
            and all(not isinstance(part, Span) or len(part.piece) < 4 * SHARED_BYTES_MIN for part in packed.stream)
        ):
            for _, each in self.memo.copy().values():
                self._inputs.notice(each)
        return packed

    def reducer_override(self, obj: Any) -> Any:
        kind = type(obj)
        if kind is types.FunctionType and obj.__module__ == _remote.__name__:
            return NotImplemented
        if kind is Ref:
            self.imported |= obj._imported
            self._packed.refs |= obj._packed.refs | {obj._packed.digest: obj._packed}
            self._packed.jobs |= obj._packed.jobs
            for each in obj._classes:
                if self._script and self._script.owns(each):
                    self._script.define(each)
            return _remote.shared, (obj._packed.digest,)
        if issubclass(kind, Job):
            if obj.kind != "python":
                raise UnpicklableError(
                    f"a `{obj.kind}` job cannot be an argument", "unpicklable", ["pass its `result()`"]
                )
            obj._check_trust()
            self.imported |= obj._imported
            self._packed.jobs[obj.id] = obj
            return _remote.result_of, (obj.id, obj._is_single)
        if self._script and self._script.owns(obj):
            return _remote.defined, (self._script.define(obj),)
        if self._reduce and (reduced := self._reduce(obj)):
            return reduced
        if kind in (pathlib.PosixPath, pathlib.WindowsPath):
            return pathlib.Path, ((self._inputs.relocate(obj) if self._inputs else obj).as_posix(),)
        if kind is getattr(sys.modules.get("numpy"), "ndarray", None) and not obj.flags.writeable:
            rebuild, arguments, *_ = reduced = obj.__reduce_ex__(5)
            return (
                (_remote.writable_array, (rebuild, *arguments))
                if type(arguments[0]) is pickle.PickleBuffer
                else reduced
            )
        if id(obj) in _PORTABLE_NAMES:
            return pkgutil.resolve_name, (_PORTABLE_NAMES[id(obj)],)
        if _is_cached_by_value(obj):
            # It would be pickled as a name, which a worker cannot look up.
            return functools.lru_cache(**obj.cache_parameters()), (obj.__wrapped__,)
        if kind is types.CodeType:
            # cloudpickle replaces the file name, without which a remote traceback says little.
            rebuild, fields = self.dispatch_table[types.CodeType](obj)
            return rebuild, tuple(obj.co_filename if field == "<dynamic-code>" else field for field in fields)
        if issubclass(kind, type):
            _sent_classes.add(obj)
            self.classes.append(obj)
        reduced = super().reducer_override(obj)
        if (
            kind is types.FunctionType
            and reduced is not NotImplemented
            and obj.__globals__.get("__name__") == "__main__"
        ):
            self.main_globals |= reduced[2][1]["__globals__"]
        return reduced


def load(pickled: bytes | memoryview) -> Any:
    """Unpickle what a call returned or raised."""
    if len(pickled) < SHARED_BYTES_MIN and not _SPECIAL_NAMES.search(pickled):
        return pickle.loads(pickled)
    return _Unpickler(io.BufferedReader(_View(pickled))).load()


class _View(io.RawIOBase):
    """Unlike `BytesIO`, it does not start with a copy."""

    def __init__(self, data: bytes | memoryview) -> None:
        self._rest = memoryview(data)

    def readable(self) -> bool:
        return True

    def readinto(self, buffer: Any) -> int:
        part, self._rest = self._rest[: len(buffer)], self._rest[len(buffer) :]
        buffer[: len(part)] = part
        return len(part)


class _Unpickler(pickle.Unpickler):
    """Leaves the caller's classes alone, whose methods cloudpickle would replace by copies with stale globals."""

    def find_class(self, module: str, name: str) -> Any:
        found = super().find_class(module, name)
        if name == _remote.FILL_CLASS:
            return lambda kind, state: kind if kind in _sent_classes else found(kind, state)
        return pathlib.Path if found is pathlib.PosixPath and os.name == "nt" else found
