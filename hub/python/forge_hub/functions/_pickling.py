"""Pickles calls for `_remote`.

A call is one pickle, as in a process pool, so it gets copies and they keep their identities. It refers to what is not
copied: the user's code and variables, shared values, and the results of other jobs.

To *reduce* an object is to return how to rebuild it, in the format of `__reduce__`. The *script* is `__main__`.
"""

from __future__ import annotations

import functools
import os
import pathlib
import pickle
import pkgutil
import sys
import types
import weakref
from collections.abc import Callable
from dataclasses import dataclass, field
from typing import Any, Generic, NamedTuple, NewType, NoReturn, TypeVar

from ..errors import UnpicklableError
from ..files._blobs import digest_of
from ..files._inputs import Inputs
from ..files._spool import Part, Span, Spool, Writer
from ..jobs._core import JobCore
from ..jobs._job import Job
from ..project._environment import RecordingPickler
from ..project._roots import in_main_project
from . import _generators, _memmaps, _remote, _replica
from ._core import python_core_of
from .state import _code, _imports, _user_code

T = TypeVar("T")

#: The classes that this process has pickled for calls.
sent_classes: weakref.WeakSet[type] = weakref.WeakSet()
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
    jobs: dict[str, JobCore] = field(default_factory=dict)
    #: The path, the mode and the contents of each input file that only this call has.
    files: list[tuple[str, int, list[Part]]] = field(default_factory=list)
    #: The variables that a call needs, and the imports that it was submitted with.
    snapshot: Snapshot | None = None
    epoch: _imports.Epoch | None = None
    #: What the table of tasks shows of a call's arguments.
    caption: bytes = b""

    def attach(self, snapshot: Snapshot | None) -> None:
        """Make this pickle depend on a snapshot, and on the jobs that the snapshot refers to."""
        self.snapshot = snapshot
        if snapshot:
            self.jobs |= snapshot.packed.jobs

    def size(self) -> int:
        return sum(
            part.end - part.start if isinstance(part, Span) else len(part) for part in self.stream + self.buffers
        )

    @functools.cached_property
    def digest(self) -> str:
        parts = self.stream + self.buffers
        identities = [(part.piece.digest, part.start, part.end) if isinstance(part, Span) else part for part in parts]
        return digest_of(repr(identities).encode())


class Snapshot(NamedTuple):
    """The versions of some variables, for `_replica`, and the pickle of each version."""

    packed: Packed
    values: dict[str, Packed]
    #: The versions that hold `sys.argv`, variables of modules or their hashes.
    private: set[str]


class Ref(Generic[T]):
    """A value that calls share. `Client.put` returns one.

    Wherever it occurs in a function or its arguments, a call finds the value instead.
    """

    def __init__(self, value: T) -> None:
        self._imported: set[str] = set()
        pickler = Pickler(Spool(), self._imported)
        self._packed = pickler.pack(value, "the value")
        self._uses = pickler.uses
        self._type = type(value).__name__

    def __repr__(self) -> str:
        return f"<Ref to {self._type} {self._packed.digest[-8:]}>"

    def __deepcopy__(self, _: object) -> Ref[T]:
        return self

    def __reduce__(self) -> NoReturn:
        raise TypeError("a Ref can be passed only to calls that run on the hub")


@dataclass
class _ProjectPath:
    """An absolute path in the project, which a worker loads as a string that leads into its own copy."""

    path: str

    @staticmethod
    def of(path: str) -> _ProjectPath | None:
        return None if in_main_project(path) is None else _ProjectPath(path)


@dataclass
class _WarningCategory:
    """A library's class in a warning filter, which is no reason to install that library."""

    name: str


def portable_filters(filters: list[Any]) -> list[Any]:
    """Return a copy of `warnings.filters` whose pickle needs no packages."""
    portable = []
    for action, message, category, *location in filters:
        if isinstance(category, type) and _code.is_library_code(category):
            category = _WarningCategory(f"{category.__module__}:{category.__qualname__}")
        portable.append((action, message, category, *location))
    return portable


class Pickler(RecordingPickler):
    """Writes pickles to a spool. `inputs` relocates their paths, and `reduce` can override how an object is sent."""

    def __init__(
        self,
        spool: Spool,
        imported: set[str],
        inputs: Inputs | None = None,
        reduce: Callable[[Any], Any] | None = None,
    ) -> None:
        self._writer = Writer(spool)
        super().__init__(self._writer, imported, self._writer.is_in_band)
        self._inputs = inputs
        self._reduce = reduce
        #: The user's code that the pickles refer to.
        self.uses = _code.Uses()
        #: False if several calls may load the same pickle.
        self.is_for_one_call = False
        self._has_random_generator = False
        #: The functions that were pickled by value, and the values of their globals.
        self._generator_holders: list[Any] = []

    def follow(self, first: Pickler) -> None:
        """Refer to the objects that another pickler has written, whose pickle thus has to be loaded first."""
        self.memo: Any = first.memo
        self.globals_ref: dict[int, Any] = dict(first.globals_ref)
        self.uses.update(first.uses)

    def pack(self, value: Any, what: str) -> Packed:
        """Pickle a value, or raise `UnpicklableError`. `what` describes the value in errors and warnings."""
        # While `dump` runs, the reducers add the shared values and jobs that they meet to `_packed`.
        packed = self._packed = Packed()
        try:
            self.dump(value)
        except (UnpicklableError, OSError, Warning):
            raise
        except Exception as error:
            fix = "create generators, files, locks and connections inside the function or an initializer"
            raise UnpicklableError(f"{what} cannot be pickled: {error}", "unpicklable", [fix]) from error
        packed.stream, packed.buffers = self._writer.take()
        if self._has_random_generator:
            # Only a random generator that the user's objects or functions hold is worth a warning.
            user_objects = [
                each for _, each in self.memo.copy().values() if _user_code.is_user_module(type(each).__module__)
            ]
            _generators.warn_of_copies([*user_objects, *self._generator_holders, value], what, self.is_for_one_call)
        return packed

    def reducer_override(self, obj: Any) -> Any:
        """Return the first reduction that applies to an object."""
        if type(obj) is types.FunctionType and obj.__module__ in (_remote.__name__, _replica.__name__):
            return NotImplemented  # Workers have these modules, so the function's name is enough.
        reduced = self._reduce_reference(obj) or (self._reduce and self._reduce(obj)) or self._reduce_data(obj)
        return reduced or self._reduce_code(obj)

    def _reduce_reference(self, obj: Any) -> Any:
        """Reduce an object that the worker looks up instead of copying, such as a `Ref`. Otherwise return None."""
        kind = type(obj)
        if kind is Ref:
            return self._reduce_ref(obj)
        if issubclass(kind, Job):
            return self._reduce_job(obj)
        if kind is object and (sentinel := _code.name_in_script(obj)):
            return _replica.sentinel, (sentinel,)
        if kind is _WarningCategory:
            return _remote.warning_category, (obj.name,)
        if kind is _ProjectPath:
            return _remote.located, (obj.path,)
        if id(obj) in _PORTABLE_NAMES:
            # On Windows, the contents of `os` have to be named through `os`, and not through `nt` or `ntpath`.
            return pkgutil.resolve_name, (_PORTABLE_NAMES[id(obj)],)
        return None

    def _reduce_ref(self, ref: Ref[Any]) -> Any:
        """Refer to a shared value. Whatever its pickle needs, this one needs too."""
        shared = ref._packed  # noqa: SLF001
        self.imported |= ref._imported  # noqa: SLF001
        self.uses.update(ref._uses)  # noqa: SLF001
        self._packed.refs |= shared.refs | {shared.digest: shared}
        self._packed.jobs |= shared.jobs
        return _remote.shared, (shared.digest,)

    def _reduce_job(self, handle: Job[Any]) -> Any:
        """Reduce a job to a reference to its result, and record the modules and classes that the result may need."""
        if handle.kind != "python":
            raise UnpicklableError(
                f"a `{handle.kind}` job cannot be an argument", "unpicklable", ["pass its `result()`"]
            )
        job = python_core_of(handle)
        job.check_trust()
        self.imported |= job.imported
        self.uses.classes |= dict.fromkeys(sorted(job.classes, key=lambda each: each.__qualname__))
        self._packed.jobs[job.id] = job
        return _remote.result_of, (job.id, job.is_single)

    def _reduce_data(self, obj: Any) -> Any:
        """Reduce a path, an array or a random generator for which a plain copy would be wrong, or return None."""
        kind = type(obj)
        if reduced := _memmaps.reduce_to_read_only_copy(obj):
            return reduced
        if kind in (pathlib.PosixPath, pathlib.WindowsPath):
            path = self._inputs.relocate(obj) if self._inputs else obj
            return pathlib.Path, (_ProjectPath.of(str(path)) or path.as_posix(),)
        if kind is getattr(sys.modules.get("numpy"), "ndarray", None) and not obj.flags.writeable:
            # A call owns its copy of a read-only array, so the copy should be writable.
            reduced = obj.__reduce_ex__(5)
            rebuild, arguments, *_ = reduced
            keeps_read_only_buffer = type(arguments[0]) is pickle.PickleBuffer
            return (_remote.writable_array, (rebuild, *arguments)) if keeps_read_only_buffer else reduced
        if generator_name := _generators.global_name(obj):
            # A library's global generator stands for the worker's, since copies would all draw the same numbers.
            self.imported.add(kind.__module__)
            return pkgutil.resolve_name, (generator_name,)
        self._has_random_generator |= _generators.is_generator(obj)
        return None

    def _reduce_code(self, obj: Any) -> Any:
        """Reduce functions, classes and their parts, and leave everything else to cloudpickle."""
        kind = type(obj)
        if kind is NewType and obj.__module__ == _user_code.SCRIPT:
            return NewType, (obj.__name__, obj.__supertype__)
        if kind is functools.cached_property:
            # Before Python 3.12, a `cached_property` holds an unpicklable lock.
            return kind, (obj.func,), {"attrname": obj.attrname}
        if kind is types.CodeType:
            return self._reduce_with_file_name(obj)
        if issubclass(kind, type):
            sent_classes.add(obj)
            if _code.is_tracked_class(obj):
                self.uses.classes[obj] = None
                return self.reduce_user_code(obj)
        elif kind is types.FunctionType or kind is _code.CachedFunction:
            if _user_code.is_user_module(obj.__module__) or (kind is types.FunctionType and _code.user_module_of(obj)):
                return self.reduce_user_code(obj)
            if kind is _code.CachedFunction and not _code.has_global_name(obj):
                return self.reduce_copy(obj)
        return super().reducer_override(obj)

    def _reduce_with_file_name(self, code: types.CodeType) -> Any:
        """Keep the file name that cloudpickle drops. Tracebacks need it, and Hydra looks for files next to it."""
        rebuild, fields = self.dispatch_table[types.CodeType](code)
        name = _ProjectPath.of(code.co_filename) or code.co_filename
        return rebuild, tuple(name if field in ("<dynamic-code>", code.co_filename) else field for field in fields)

    def reduce_user_code(self, obj: Any) -> Any:
        """Reduce one of the user's functions or classes: to its name if a worker can import it, or else to a copy."""
        if not isinstance(obj, type):
            if obj.__module__ == _user_code.SCRIPT or not _code.has_global_name(obj):
                return self.reduce_copy(obj)
            self.imported.add(obj.__module__)
        return super().reducer_override(obj)

    def reduce_copy(self, function: Any) -> Any:
        """Reduce a function by value. The script's globals are copied with it, but a module's are the worker's."""
        if type(function) is _code.CachedFunction:
            return _replica.make_cached, (function.__wrapped__, function.cache_parameters())
        if _code.is_single_dispatch(function):
            return _replica.make_single_dispatch, (dict(function.registry),)
        module = _code.user_module_of(function)
        if module and module != _user_code.SCRIPT and _code.needs_its_module(function):
            return self.reduce_bound(function, module)
        self._record_needs(function, module=None)
        return self._reduce_with_globals(function)

    def _reduce_with_globals(self, function: types.FunctionType) -> Any:
        """Reduce a function as cloudpickle does, but have project paths in its globals lead to the worker's copy."""
        reduced = self._dynamic_function_reduce(function)
        _make, arguments, state, *_ = reduced
        _code_object, module_attributes, *_ = arguments
        _attributes, slots = state
        # `pack` warns if one of these holds a random generator.
        self._generator_holders += [function, *slots["__globals__"].values()]
        # `module_attributes` has `__file__`, `__path__` and the like.
        for variables in (module_attributes, slots["__globals__"]):
            for name, value in variables.items():
                if type(value) is str:
                    variables[name] = _ProjectPath.of(value) or value
        return reduced

    def reduce_bound(self, function: types.FunctionType, module: str) -> Any:
        """Reduce a function to a copy whose globals are the worker's variables of `module`."""
        self._record_needs(function, module)
        _, _, (attributes, slots), *rest = self._dynamic_function_reduce(function)
        slots["__globals__"] = {}
        return _replica.make_function, (function.__code__, module), (attributes, slots), *rest

    def _record_needs(self, function: types.FunctionType, module: str | None) -> None:
        """Record in `uses` and `imported` what a function needs on a worker.

        `module` names the module that provides the function's globals there, or is None if they are copied with it.
        """
        self.record_imports(function)
        self.uses.imports_dynamically |= _code.imports_dynamically(function.__code__)
        if module == _user_code.SCRIPT:
            read, assigned = _code.globals_in(function.__code__)
            self.uses.globals |= dict.fromkeys(sorted(read | assigned))
            self.uses.assigned |= assigned
            if definition := _code.definition_of(function):
                self.uses.definitions[definition] = None
            if function.__globals__.get("__package__"):
                # Relative imports need `__package__`.
                self.uses.globals["__package__"] = None
        elif module:
            self.imported.add(module)
