"""Submits calls of Python functions as jobs of the kind `python`."""

from __future__ import annotations

import base64
import functools
import json
import operator
import time
import types
import weakref
from collections.abc import Callable, Iterable, Mapping, Sequence
from typing import Any, NamedTuple, ParamSpec, TypeVar

from . import _blobs, _environment, _options, _pickling
from ._options import TaskOptions
from ._transport import Transport
from ._values import SINGLE_CALL_LABEL, PythonJob
from .errors import ForgeError, InvalidRequestError

P = ParamSpec("P")
T = TypeVar("T")

#: A lease costs the hub about a millisecond, so a larger map of short calls is divided into about this many batches.
BATCHES_WANTED_MAX = 4096
BATCH_SIZE_MAX = 1000
INLINE_BYTES_MAX = 8 << 10
NAME_CHARACTERS_MAX = 60
#: How many uploaded sets of modules a client remembers, and for how long it trusts the hub to keep them.
MODULE_SETS_MAX = 8
MODULES_KEPT_SECONDS = 60

_Files = tuple[tuple[str, bytes], ...]
#: The digest of each manifest, and when it was uploaded.
_uploaded: weakref.WeakKeyDictionary[Transport, dict[_Files, tuple[str, float]]] = weakref.WeakKeyDictionary()


class CallOptions(TaskOptions, total=False):
    """Keyword arguments of the jobs that call Python functions, in addition to `TaskOptions`.

    Attributes
    ----------
    packages : sequence of str, or False
        Agents install your versions of the packages that the function uses. Requirements such as ``"numpy>=2"`` add
        to those, or override them. False uses an agent's interpreter as it is, which is the default for `local`.
    batch_size : int
        The most calls that go to a worker together once they have proved to be short, up to 1,000. It changes no
        outcome. By default, it is the number of items divided by 4,096.
    logs : bool
        Whether to show what the calls print. The default is True.
    """

    packages: Sequence[str] | bool
    batch_size: int
    logs: bool


class Call(NamedTuple):
    """A function with its arguments."""

    function: Callable[..., Any]
    args: tuple[Any, ...]
    kwargs: dict[str, Any]


class Caller:
    """Submits calls with certain options. `Client.options` returns one."""

    def __init__(self, transport: Transport, options: Mapping[str, Any], pins_packages: bool) -> None:
        _options.convert(dict.fromkeys(options), CallOptions.__optional_keys__)
        self._transport = transport
        self._options = dict(options)
        self._batch_size: int | None = self._options.pop("batch_size", None)
        self._logs = self._options.pop("logs", None) is not False
        packages = self._options.pop("packages", None)
        self._pin = pins_packages if packages is None else packages is not False
        self._packages = None if packages in (None, True, False) else _options._list(packages)
        _options.convert(self._options)

    def submit(self, function: Callable[P, T], /, *args: P.args, **kwargs: P.kwargs) -> PythonJob[T]:
        """Start ``function(*args, **kwargs)``, like `Client.submit`."""
        return self._start_all(name_of(function), *unary([Call(function, args, kwargs)]), is_single=True)

    def _map(self, function: Callable[..., T], iterables: Sequence[Iterable[Any]]) -> PythonJob[list[T]] | None:
        """Start a map, unless it has no items."""
        name = name_of(function)
        if len(iterables) == 1:
            items = list(iterables[0])
            return self._start_all(name, function, items) if items else None
        calls = [Call(function, args, {}) for args in zip(*iterables, strict=False)]
        return self._start_all(name, *unary(calls)) if calls else None

    def _start_all(self, name: str, function: Any, items: Sequence[Any], is_single: bool = False) -> PythonJob[Any]:
        return self._start(name, *_pack(function, items, is_single), is_single)

    def _add(self, job: PythonJob[Any], function: Any, items: Sequence[Any]) -> range:
        if not items:
            return range(0)
        first = (job._status.get("request") or job.status()["request"])["spec"]
        spec = self._spec(name_of(function), *_pack(function, items, False))
        spec |= {"env": first["env"], "packages": first.get("packages")}
        added = self._transport.json("POST", f"{job._path}/tasks", body={"spec": spec})
        return range(added["first"], added["first"] + added["count"])

    def _start(
        self, name: str, packer: _pickling.Packer, function: bytes, items: Sequence[bytes], is_single: bool = False
    ) -> PythonJob[Any]:
        try:
            return self._submit(name, packer, function, items, is_single)
        except ForgeError as error:
            if error.code != "blob-missing":
                raise
        # A file has just been deleted with the last job that used it.
        _uploaded.pop(self._transport, None)
        return self._submit(name, packer, function, items, is_single)

    def _spec(self, name: str, packer: _pickling.Packer, function: bytes, items: Sequence[bytes]) -> dict[str, Any]:
        environment = _environment.capture(packer.imported, pin=self._pin, requirements=self._packages or ())
        spec = {
            "python": _environment.python_version(),
            "name": name,
            "modules": _upload_modules(self._transport, environment.files),
            "function": self._source([function], "function"),
            "items": self._source([_pickling.index(items), *items], "items"),
            "objects": [_blobs.upload(self._transport, parts, "argument") for parts in packer.objects.values()],
        }
        if self._packages is not None or environment.packages:
            spec["packages"] = environment.packages
        return spec

    def _submit(
        self, name: str, packer: _pickling.Packer, function: bytes, items: Sequence[bytes], is_single: bool
    ) -> PythonJob[Any]:
        if is_single and self._options.get("open"):
            raise TypeError("a single call cannot be an open job; use `map_async`")
        batch_size = self._batch_size
        if batch_size is None:
            batch_size = min(-(-len(items) // BATCHES_WANTED_MAX), BATCH_SIZE_MAX)
        spec = self._spec(name, packer, function, items) | {"batch_size": batch_size}
        body = _options.submission("python", spec, self._options)
        body.setdefault("name", name)
        if is_single:
            body["labels"] = body.get("labels", {}) | SINGLE_CALL_LABEL
        status = self._transport.json("POST", "/v1/jobs", body=body)
        return PythonJob(self._transport, status, None if status.get("open") else len(items), self._logs)

    def _source(self, parts: Sequence[bytes], name: str) -> str | dict[str, str]:
        size = sum(map(len, parts))
        if size <= INLINE_BYTES_MAX:
            return {"base64": base64.b64encode(b"".join(parts)).decode()}
        # Each part is a write to the socket.
        are_small = size < len(parts) * _blobs.PROBE_BYTES_MIN
        return _blobs.upload(self._transport, [b"".join(parts)] if are_small else parts, name)


def _pack(function: Any, items: Sequence[Any], is_single: bool) -> tuple[_pickling.Packer, bytes, list[bytes]]:
    packer = _pickling.Packer()
    pickled, pickles = pickle_function(packer, function), []
    for index, item in enumerate(packer.items(items)):
        if isinstance(item, Exception):
            raise unpicklable("an argument" if is_single else f"item {index}", item)
        pickles.append(item)
    return packer, pickled, pickles


def unary(calls: Sequence[Call]) -> tuple[Any, list[Any]]:
    """Return a function of one argument, and an item for each call. A function that all calls share travels once.

    Both are made of the standard library's objects, which need no code on the worker and add nothing to a traceback.
    """
    first = calls[0].function
    if all(_identity(call.function) == _identity(first) for call in calls):
        # Each item calls what it is given with its own arguments, and the function gives it `first`.
        items = [operator.methodcaller("__call__", *call.args, **call.kwargs) for call in calls]
        return operator.methodcaller("__call__", functools.partial(first)), items
    return operator.methodcaller("__call__"), [functools.partial(f, *args, **kwargs) for f, args, kwargs in calls]


def _identity(function: Any) -> tuple[int, int]:
    """Tell functions apart. A bound method is a new object each time that it is looked up."""
    return (id(function.__func__), id(function.__self__)) if type(function) is types.MethodType else (id(function), 0)


def name_of(function: Any) -> str:
    """Return a function's name for display. Raises `TypeError` if it is not callable."""
    if not callable(function):
        raise TypeError(f"expected a function, but got {type(function).__name__}")
    while isinstance(function, functools.partial):
        function = function.func
    name = str(getattr(function, "__name__", None) or type(function).__name__)
    return "".join(filter(str.isprintable, name))[:NAME_CHARACTERS_MAX] or "function"


def pickle_function(packer: _pickling.Packer, function: Any) -> bytes:
    """Return the pickle of a job's function, or raise `InvalidRequestError`."""
    try:
        return packer.function(function)
    except Exception as error:
        raise unpicklable("the function, or a variable that it uses,", error) from error


def unpicklable(what: str, cause: Exception) -> InvalidRequestError:
    """Return the exception for something that cannot be sent."""
    fix = "create generators, files, locks and connections inside the function"
    error = InvalidRequestError(f"{what} cannot be pickled: {cause}", "unpicklable", [fix])
    error.__cause__ = cause
    return error


def _upload_modules(transport: Transport, files: Mapping[str, bytes]) -> str:
    """Upload files as one blob, unless that was done a moment ago, and return the digest of their manifest."""
    known, key = _uploaded.setdefault(transport, {}), tuple(files.items())
    digest, uploaded = known.get(key, ("", -float("inf")))
    if time.time() - uploaded > MODULES_KEPT_SECONDS:
        pack = _blobs.upload(transport, [b"".join(files.values())], "modules")
        manifest, offset = [], 0
        for path, contents in files.items():
            place = {"blob": pack, "offset": offset}
            manifest.append({"path": path, "digest": _blobs.digest_of(contents), "bytes": len(contents), **place})
            offset += len(contents)
        digest = _blobs.upload(transport, [json.dumps(manifest).encode()], "modules.json")
        if len(known) >= MODULE_SETS_MAX:
            known.clear()
        known[key] = (digest, time.time())
    return digest
