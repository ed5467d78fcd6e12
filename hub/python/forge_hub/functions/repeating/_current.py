"""Loads stored calls so that they refer to the code that this process has now.

A stored pickle calls helpers from cloudpickle, `_replica` and `_remote` to rebuild functions and classes on a worker.
Here, *substitutes* run in place of those helpers. Most return a *counterpart*: the object that has the same name now.
"""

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


def _rebuild_and_record(make: Callable[..., types.FunctionType], *arguments: Any) -> types.FunctionType:
    function = make(*arguments)
    stored_functions.add(function)
    return function


def undefined(name: str) -> UnpicklableError:
    fix = "define or import it; if it is the job's function, you can also pass a replacement to `retry`"
    return UnpicklableError(f"the calls use `{name}`, which is not defined in this process", UNDEFINED, [fix])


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
        self._found_classes: dict[_replica.OwnerKey, Any] = {}
        class_makers = (cloudpickle._make_skeleton_class, cloudpickle._make_skeleton_enum)
        self._substitutes: Substitutes = {
            **{make: functools.partial(self._find_or_rebuild_class, make) for make in class_makers},
            cloudpickle._make_function: functools.partial(_rebuild_and_record, cloudpickle._make_function),
            _replica.make_function: functools.partial(_rebuild_and_record, _replica.make_function),
            _replica.fill_copied_class: self._fill_if_rebuilt,
            _replica.make_class: self._stop_at_counterpart,
            _replica.owner: self._find_class,
            _replica.look_up: self._find_function,
            _remote.shared: functools.cache(self._load_shared),
            _remote.result_of: functools.cache(lambda job_id, _: spec.job.argument_job(job_id)),
        }

    def load(self, envelope: _remote.Envelope) -> Any:
        return self.spec.load(envelope, self._substitutes)

    def load_call(self, item: Any) -> Call:
        return self.spec.load_call(item, self._substitutes)

    def _load_shared(self, key: str) -> Ref[Any]:
        known = set(stored_functions)
        value = self.load(self.spec.settings["shared"][key])
        self.shared_functions |= set(stored_functions) - known
        return Ref(value)

    def _find_function(self, module: str, path: str) -> Any:
        found = find(module, path)
        return _Undefined(path) if found is None else getattr(found, "__func__", found)

    def _find_class(self, key: _replica.OwnerKey) -> Any:
        module, path = key
        if key not in self._found_classes:
            self._found_classes[key] = find(module, path) if module else self._defined_class(path)
        if self._found_classes[key] is None:
            raise undefined(f"{module}.{path}")
        return self._found_classes[key]

    def _defined_class(self, version: str) -> Any:
        """Load the definition of a class only as far as its name."""
        try:
            self.load(self.spec.settings["state"][version])
        except _ClassFound as found:
            return found.args[0]

    def _stop_at_counterpart(self, _make: Any, *arguments: Any) -> NoReturn:
        kind = _counterpart(arguments)
        raise undefined(arguments[1]) if kind is None else _ClassFound(kind)

    def _find_or_rebuild_class(self, make: Callable[..., type], *arguments: Any) -> type:
        kind = _counterpart(arguments)
        if kind is None:
            kind = make(*arguments)
            self._rebuilt.add(kind)
        return kind

    def _fill_if_rebuilt(self, kind: type, state: Any) -> None:
        if kind in self._rebuilt:
            cloudpickle._class_setstate(kind, state)


class _ClassFound(Exception):
    """Ends the loading of a definition, and carries the class."""


def _counterpart(arguments: tuple[Any, ...]) -> type | None:
    """Return the current version of the class or the enum that cloudpickle would make from these arguments."""
    *_, tracking_id, _extra = arguments
    # cloudpickle knows the ID if this process has sent the class.
    sent: type | None = cloudpickle._DYNAMIC_CLASS_TRACKER_BY_ID.get(tracking_id)
    match arguments:
        case _ if sent is not None:
            found = find(sent.__module__, sent.__qualname__)
        case (_bases, _name, path, _members, module, _, _):  # An enum.
            found = find(module, path)
        case (_metaclass, name, _bases, attributes, _, _):  # Any other class.
            found = find(attributes.get("__module__"), name)
    return found if isinstance(found, type) else sent


def replace_function(call: Call, replace: Callable[[Any], Any]) -> Call:
    """Return the call with ``replace(function)`` in place of the user's function, even if that is wrapped."""
    function, args, kwargs = call
    if function is _remote.call_each:
        # A chunk of an executor's map.
        wrapped, *other_args = args
        replaced = replace_function(Call(wrapped, (), {}), replace).function
        return Call(function, (replaced, *other_args), kwargs)
    if is_joblib_batch(function):
        function.items = [tuple(replace_function(Call(*each), replace)) for each in function.items]
        return call
    if type(function) is functools.partial:
        # The replacement may be a partial too. Wrapping flattens it, and its arguments override the stored ones.
        new = functools.partial(replace(function.func))
        bound = functools.partial(new.func, *(new.args or function.args), **(function.keywords | new.keywords))
        return Call(bound, args, kwargs)
    return Call(replace(function), args, kwargs)


def is_joblib_batch(function: Any) -> bool:
    return type(function).__module__ == "joblib.parallel" and type(function).__name__ == "BatchedCalls"
