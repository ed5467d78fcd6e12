"""Loads stored calls so that they refer to the code that this process has now."""

from __future__ import annotations

import contextlib
import functools
import importlib
import types
import weakref
from collections.abc import Callable
from typing import Any, NoReturn

import cloudpickle.cloudpickle as cloudpickle

from ...errors import UnpicklableError
from .. import _remote, _replica
from .._pickling import Ref
from ._stored import Call, StoredSpec, Substitutes

UNDEFINED = "undefined_name"


#: The functions that were rebuilt from stored calls, and thus have the code that was submitted.
stored_functions: weakref.WeakSet[types.FunctionType] = weakref.WeakSet()


def _make_stored(make: Callable[..., types.FunctionType], *arguments: Any) -> types.FunctionType:
    function = make(*arguments)
    stored_functions.add(function)
    return function


def undefined(name: str) -> UnpicklableError:
    fix = "define or import it; if it is the job's function, you can also pass another to `retry`"
    return UnpicklableError(f"the calls use `{name}`, which this process does not have", UNDEFINED, [fix])


class _Undefined:
    """Stands for a function that this process lacks. That matters only if the retry does not replace it."""

    def __init__(self, name: str) -> None:
        self.__name__ = name

    def __call__(self) -> NoReturn:
        raise undefined(self.__name__)

    def __reduce__(self) -> NoReturn:
        raise undefined(self.__name__)


def find(module: str | None, path: str) -> Any:
    """Return what a dotted name stands for now, or None."""
    with contextlib.suppress(ModuleNotFoundError, AttributeError):
        return functools.reduce(getattr, path.split("."), importlib.import_module(module or "__main__"))
    return None


class CurrentCode:
    """Looks up the functions and classes of one spec's pickles by name."""

    def __init__(self, spec: StoredSpec) -> None:
        self.spec = spec
        #: The stored functions inside the values from `Client.put` that have been loaded.
        self.shared_functions: set[types.FunctionType] = set()
        #: The classes that have no counterpart here, and so are rebuilt from their pickles.
        self._rebuilt: set[type] = set()
        self._classes: dict[_replica.OwnerKey, Any] = {}
        # A pickle names these functions, with which a worker rebuilds code. Here, others run in their place.
        makers = (cloudpickle._make_skeleton_class, cloudpickle._make_skeleton_enum)
        self._substitutes: Substitutes = {
            **{make: functools.partial(self._copied_class, make) for make in makers},
            cloudpickle._make_function: functools.partial(_make_stored, cloudpickle._make_function),
            _replica.make_function: functools.partial(_make_stored, _replica.make_function),
            _replica.fill_copied_class: self._fill_copied_class,
            _replica.make_class: self._end_definition,
            _replica.owner: self._class,
            _replica.look_up: self._function,
            _remote.shared: functools.cache(self._shared),
            _remote.result_of: functools.cache(lambda job_id, _: spec.job.argument_job(job_id)),
        }

    def load(self, envelope: _remote.Envelope) -> Any:
        return self.spec.load(envelope, self._substitutes)

    def load_call(self, item: Any) -> Call:
        return self.spec.load_call(item, self._substitutes)

    def _shared(self, key: str) -> Ref[Any]:
        known = set(stored_functions)
        value = self.load(self.spec.settings["shared"][key])
        self.shared_functions |= set(stored_functions) - known
        return Ref(value)

    def _function(self, module: str, path: str) -> Any:
        found = find(module, path)
        return _Undefined(path) if found is None else getattr(found, "__func__", found)

    def _class(self, key: _replica.OwnerKey) -> Any:
        module, path = key
        if key not in self._classes:
            self._classes[key] = find(module, path) if module else self._defined_class(path)
        if self._classes[key] is None:
            raise undefined(f"{module}.{path}")
        return self._classes[key]

    def _defined_class(self, version: str) -> Any:
        """Load the definition of a class only as far as its name."""
        try:
            self.load(self.spec.settings["state"][version])
        except _ClassFound as found:
            return found.args[0]

    def _end_definition(self, _make: Any, *arguments: Any) -> NoReturn:
        kind = _counterpart(arguments)
        raise undefined(arguments[1]) if kind is None else _ClassFound(kind)

    def _copied_class(self, make: Callable[..., type], *arguments: Any) -> type:
        kind = _counterpart(arguments)
        if kind is None:
            kind = make(*arguments)
            self._rebuilt.add(kind)
        return kind

    def _fill_copied_class(self, kind: type, state: Any) -> None:
        if kind in self._rebuilt:
            cloudpickle._class_setstate(kind, state)


class _ClassFound(Exception):
    """Ends the loading of a definition, and carries the class."""


def _counterpart(arguments: tuple[Any, ...]) -> type | None:
    """Return the current version of the class or the enum that cloudpickle would make from these arguments."""
    *_, tracking_id, _extra = arguments
    # This process knows the ID only if it has sent the class. Otherwise, an enum has seven arguments and a class six.
    sent: type | None = cloudpickle._DYNAMIC_CLASS_TRACKER_BY_ID.get(tracking_id)
    match arguments:
        case _ if sent is not None:
            found = find(sent.__module__, sent.__qualname__)
        case (_bases, _name, path, _members, module, _, _):
            found = find(module, path)
        case (_metaclass, name, _bases, attributes, _, _):
            found = find(attributes.get("__module__"), name)
    return found if isinstance(found, type) else sent


def replace_function(call: Call, replace: Callable[[Any], Any]) -> Call:
    """Apply `replace` to the user's function, which a chunk, a batch of joblib or a partial may wrap."""
    function, args, kwargs = call
    if function is _remote.call_each:
        inner = replace_function(Call(args[0], (), {}), replace)
        return Call(function, (inner.function, *args[1:]), kwargs)
    if is_joblib_batch(function):
        function.items = [tuple(replace_function(Call(*each), replace)) for each in function.items]
        return call
    if type(function) is functools.partial:
        new = functools.partial(replace(function.func))
        bound = functools.partial(new.func, *(new.args or function.args), **(function.keywords | new.keywords))
        return Call(bound, args, kwargs)
    return Call(replace(function), args, kwargs)


def is_joblib_batch(function: Any) -> bool:
    return type(function).__module__ == "joblib.parallel" and type(function).__name__ == "BatchedCalls"
