"""Loads what calls return or raise, so that it has the caller's own classes.

cloudpickle copies a script's class in two steps: it *makes* an empty class, and then *fills* in its attributes. This
module intercepts both steps. `sent_classes` are the classes that this process has pickled for calls.
"""

from __future__ import annotations

import functools
import inspect
import io
import os
import pathlib
import pickle
import re
import sys
import types
from collections.abc import Callable
from typing import TYPE_CHECKING, Any

import cloudpickle.cloudpickle as cloudpickle

from ..files._spool import SHARED_BYTES_MIN
from . import _remote
from ._pickling import sent_classes
from .state import _user_code

if TYPE_CHECKING:
    from ._core import PythonCore

#: A pickle that contains none of these names needs no `_Unpickler`, which is slower to start.
_SPECIAL_NAMES = re.compile(f"{_remote.FILL_CLASS}|PosixPath".encode())


def load(job: PythonCore, pickled: bytes | memoryview) -> Any:
    """Unpickle what a call of `job` returned or raised."""
    if job.is_attached:
        # Another session has submitted the job. Its values get this script's classes, unless one of those differs.
        unpickler = _AttachedUnpickler(pickled)
        effect = "its values use the job's classes, which `==`, `isinstance` and `except` treat as different from yours"
        try:
            value = unpickler.load()
        except _Redefined as name:
            # Warn, and load the value again below, with the job's own classes.
            problem = f"job {job.id} has a definition of `{name}` that differs from yours"
            job.warn_once("redefined", f"{problem}, so {effect}")
        else:
            if unpickler.undefined:
                problem = f"job {job.id} has a class `{min(unpickler.undefined)}` that your script has not defined"
                job.warn_once("undefined", f"{problem}, so {effect}; define it before you attach to the job")
            return value
    # Searching a large pickle would cost more than starting an `_Unpickler`.
    if len(pickled) < SHARED_BYTES_MIN and not _SPECIAL_NAMES.search(pickled):
        return pickle.loads(pickled)
    return _Unpickler(io.BufferedReader(_View(pickled))).load()


class _View(io.RawIOBase):
    """A readable file over a buffer. Unlike `BytesIO`, it does not copy the buffer first."""

    def __init__(self, data: bytes | memoryview) -> None:
        self._rest = memoryview(data)

    def readable(self) -> bool:
        return True

    def readinto(self, buffer: Any) -> int:
        part = self._rest[: len(buffer)]
        self._rest = self._rest[len(buffer) :]
        buffer[: len(part)] = part
        return len(part)


class _Unpickler(pickle.Unpickler):
    """Leaves the caller's classes alone, whose methods cloudpickle would replace by copies with stale globals."""

    def find_class(self, module: str, name: str) -> Any:
        found = super().find_class(module, name)
        if name == _remote.FILL_CLASS:
            return lambda kind, state: kind if kind in sent_classes else found(kind, state)
        return pathlib.Path if found is pathlib.PosixPath and os.name == "nt" else found


class _Redefined(Exception):
    """Ends the loading of a value, and carries the name of a class that the script now defines differently."""


class _AttachedUnpickler(_Unpickler):
    """Looks up the classes of an earlier session's script by name, since cloudpickle knows only this session's."""

    def __init__(self, pickled: bytes | memoryview) -> None:
        super().__init__(io.BufferedReader(_View(pickled)))
        self._looked_up: set[type] = set()
        #: The names of the earlier script's classes that this script lacks.
        self.undefined: set[str] = set()

    def find_class(self, module: str, name: str) -> Any:
        found = super().find_class(module, name)
        if found is cloudpickle._make_skeleton_class or found is cloudpickle._make_skeleton_enum:
            return functools.partial(_look_up_class, self._looked_up, self.undefined, found)
        if name == _remote.FILL_CLASS:
            return functools.partial(_fill_class, self._looked_up, found)
        return found


def _look_up_class(looked_up: set[type], undefined: set[str], make: Callable[..., type], *arguments: Any) -> type:
    """Return the script's class with the pickled class's name, or else the copy ``make(*arguments)``.

    A class that is found in the script is added to `looked_up`. If the script lacks the class, its name is added to
    `undefined`. Raises `_Redefined` if a member of an enum has changed.
    """
    if make is cloudpickle._make_skeleton_enum:
        _bases, _name, name, members, module, tracking_id, _ = arguments
    else:
        _metaclass, name, _bases, attributes, tracking_id, _ = arguments
        module = attributes.get("__module__")
        members = {}
    script_class = vars(sys.modules[_user_code.SCRIPT]).get(name)
    is_sent = cloudpickle._DYNAMIC_CLASS_TRACKER_BY_ID.get(tracking_id) in sent_classes
    if is_sent or module != _user_code.SCRIPT:
        # For a class that this process has sent, `make` returns the original.
        return make(*arguments)
    if not isinstance(script_class, type) or script_class.__module__ != module:
        undefined.add(name)
        return make(*arguments)
    for member, value in members.items():
        # A member is pickled as its value, which may now belong to another member.
        current_member = getattr(script_class, member, None)
        if repr(getattr(current_member, "value", ...)) != repr(value):
            raise _Redefined(name)
    looked_up.add(script_class)
    return script_class


def _fill_class(looked_up: set[type], fill: Callable[[type, Any], Any], kind: type, state: Any) -> None:
    """Fill in a copy. For the script's own class, check instead that it still has the methods in `state`."""
    if kind not in looked_up:
        fill(kind, state)
        return
    attributes, _slots = state
    for name, stored in attributes.items():
        if _instructions(stored) != _instructions(inspect.getattr_static(kind, name, None)):
            raise _Redefined(kind.__name__)


def _instructions(method: Any) -> object:
    """Return a method's code without its position in the source, or None for any other attribute."""
    match method:
        case staticmethod() | classmethod():
            return _instructions(method.__func__)
        case property():
            return _instructions(method.fget)
        case types.FunctionType():
            return _instructions(method.__code__), _instructions(vars(method).get("__wrapped__"))
        case types.CodeType():
            constants = [_instructions(each) or each for each in method.co_consts]
            return method.co_code, method.co_names, method.co_varnames, constants
    return None
