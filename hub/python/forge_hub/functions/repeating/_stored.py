"""Reads calls back from the hub, in the format that `functions._shipping` has written.

An *item* is a stored call: either a tuple of scalar arguments, or a pickle with the call's own input files. The *head*
is the pickle of a map's function, which all of its items share. An *envelope* lists the parts of a pickle.
"""

from __future__ import annotations

import base64
import io
import json
import pickle
import struct
from collections.abc import Callable, Iterator, Mapping, Sequence
from pathlib import Path
from typing import Any, NamedTuple

from ...files import _blobs
from .. import _remote, _replica
from .._core import PythonCore, python_core_of
from .._values import PythonJob

#: A blob's digest, or an object with its bytes in ``base64``.
Source = str | dict[str, str]
#: What to call in place of some of the functions that pickles name.
Substitutes = Mapping[Callable[..., Any], Callable[..., Any]]

_WORD = struct.Struct("<Q")
_RANGE = struct.Struct("<QQ")


class Call(NamedTuple):
    function: Any
    args: tuple[Any, ...]
    kwargs: dict[str, Any]


class StoredJob:
    """A job whose blobs are downloaded to `folder` as they are needed. Raises unless its pickles are trusted."""

    def __init__(self, job: PythonCore, folder: Path) -> None:
        job.check_trust()
        self._job = job
        self._folder = folder

    def read(self, source: Source, offset: int = 0, size: int | None = None) -> bytes:
        """Return some bytes of a source. A blob is downloaded whole, once."""
        if isinstance(source, dict):
            return base64.b64decode(source["base64"])[offset:][:size]
        path = self._folder / bytes.fromhex(source.removeprefix("blake3:")).hex()
        if not path.exists():
            _blobs.save(self._job.transport, f"/v1/blobs/{source}", source, path)
        with path.open("rb") as file:
            file.seek(offset)
            return file.read(size)

    def spec_of(self, task: int) -> StoredSpec:
        invocation = self._job.transport.json("GET", f"{self._job.path}/tasks/{task}/invocation")
        call = json.loads(invocation["inline_inputs"][".forge/call.json"])
        return StoredSpec(self, call["sources"], invocation["task"] - call["position"])

    def argument_job(self, job_id: str) -> PythonJob[Any]:
        """Return a job that a call has as an argument. Whoever submitted the call has trusted it."""
        transport = self._job.transport
        job = PythonJob[Any](transport, transport.json("GET", f"/v1/jobs/{job_id}"))
        python_core_of(job).is_trusted = True
        python_core_of(job).output = None
        return job


class StoredSpec:
    """The calls that were submitted, or added to an open job, together.

    Attributes
    ----------
    tasks : range
    settings : dict
        The argument of `_remote.Function`.
    """

    def __init__(self, job: StoredJob, spec: Mapping[str, Any], first_task: int) -> None:
        self.job = job
        self._spec = spec
        (count,) = _WORD.unpack(job.read(spec["items"], 0, _WORD.size))
        self.tasks = range(first_task, first_task + count)
        self.settings = _SettingsUnpickler(io.BytesIO(job.read(spec["function"]))).load()

    def item(self, task: int) -> Any:
        """Return what `_remote.Function` is called with."""
        items = self._spec["items"]
        start, end = _RANGE.unpack(self.job.read(items, _WORD.size * (1 + self.tasks.index(task)), _RANGE.size))
        index_bytes = _WORD.size * (len(self.tasks) + 2)
        return pickle.loads(self.job.read(items, index_bytes + start, end - start))

    def load(self, envelope: _remote.Envelope, substitutes: Substitutes) -> Any:
        return self._load_last([envelope], substitutes)

    def load_call(self, item: Any, substitutes: Substitutes) -> Call:
        head = [self.settings["head"][0]] if self.settings["head"] else []
        if type(item) is tuple:
            return Call(self._load_last(head, substitutes), item, {})
        (envelope, _snapshot), _files = item
        _likely_shared, function, args, kwargs = self._load_last([*head, envelope], substitutes)
        return Call(function, args, kwargs)

    def per_call_files(self, item: Any) -> Iterator[tuple[str, int, Iterator[bytearray]]]:
        """Yield the path, the mode and the contents of each input file that only this call has."""
        if type(item) is not tuple:
            _call, files = item
            for path, mode, parts in files:
                yield path, mode, map(self._read_part, parts)

    def _load_last(self, envelopes: Sequence[_remote.Envelope], substitutes: Substitutes) -> Any:
        """Load pickles that each continue the previous one, and return the value of the last."""
        loader = _Loader(substitutes)
        for stream, buffers in envelopes:
            value = loader.load_from(([*map(self._read_part, stream)], buffers), self._read_part)
        return value

    def _read_part(self, part: _remote.Part) -> bytearray:
        return bytearray(self.job.read(*part) if isinstance(part, tuple) else part)


class _SettingsUnpickler(pickle.Unpickler):
    """Loads ``forge_remote.Function(job, settings)`` as its settings."""

    def persistent_load(self, _: Any) -> None:
        return None

    def find_class(self, module: str, name: str) -> Any:
        if (module, name) == ("forge_remote", "Function"):
            return lambda _job, settings: settings
        return super().find_class(module, name)


class _Loader(_remote.Loader):
    def __init__(self, substitutes: Substitutes) -> None:
        super().__init__()
        self._substitutes = {id(original): substitute for original, substitute in substitutes.items()}

    def find_class(self, module: str, name: str) -> Any:
        if (module, name) == (_replica.__name__, "make_jitted"):
            # Format 1 stores numba's functions in this way.
            return lambda kind, state: kind(state["py_func"], state["locals"], state["targetoptions"])
        found = super().find_class(module, name)
        return self._substitutes.get(id(found), found)
