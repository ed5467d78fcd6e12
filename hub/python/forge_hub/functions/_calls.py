"""Submits calls of Python functions as jobs of the kind `python`."""

from __future__ import annotations

import copy
import dataclasses
import functools
import itertools
import json
import os
import types
import weakref
from collections.abc import Callable, Iterable, Mapping, Sequence
from pathlib import Path
from typing import Any, ParamSpec, TypeVar

from ..errors import ConflictError, ForgeError, InvalidRequestError
from ..files._destination import OutputDestination, WorkdirDestination
from ..files._inputs import Inputs, PathLike, listed, output_path, prepare_in_place
from ..files._spool import SPOOLED_BYTES_MIN, Spool
from ..jobs import _options
from ..project import _environment, _roots
from ..project._host import SHARED_DISK, Host
from ..project._layout import Environment, mirrored
from ..transport import _program
from ..transport._transport import Transport
from . import _captions, _logging, _settings, _workers
from ._core import SINGLE_CALL_LABEL, PythonCore, python_core_of
from ._pickling import Packed, Pickler, Ref
from ._shipping import CONTEXT_PATH, OWN_BLOB_BYTES_MIN, WORKER_MODULES, Item, Shipper
from ._values import PythonJob
from .state import _imports
from .state._code import is_global
from .state._tracker import CallPickler, Tracker

P = ParamSpec("P")
T = TypeVar("T")

#: A lease costs the hub about a millisecond, so a larger map of short calls is divided into about this many batches.
BATCHES_WANTED_MAX = 4096
BATCH_SIZE_MAX = 1000
ITEMS_MAX = 10_000_000
NAME_CHARACTERS_MAX = 60
SEARCHED_MAX = 64
#: How often other clients may take an open job's next task number before an addition fails.
CONFLICTS_MAX = 1000
#: The time limit of local calls: the longest that the hub accepts, since a process pool has none.
HOST_TIME_LIMIT = "30d"

_SCALARS = frozenset({type(None), bool, int, float})
_CONTAINERS = frozenset({list, tuple, dict})
#: Iterating over these runs none of the user's code, which could change an array between two calls.
_STATIC_ITERABLES = frozenset({list, tuple, range, itertools.repeat})


class Caller:
    """Submits calls with the `CallOptions` that a `Runner` has validated."""

    def __init__(
        self, transport: Transport, options: Mapping[str, Any], pins_packages: bool, host: Host | None
    ) -> None:
        software = _options.convert({name: options.get(name) for name in ("image", "conda")})
        if software and options.get("packages"):
            raise TypeError("`packages` cannot be added to an image or a conda environment; make them part of it")
        if software:
            host = None
            pins_packages = False
        self.transport = transport
        self.host = host
        #: The `in_place` of an earlier job that this caller continues.
        self.in_place: Mapping[str, Any] | None = None
        self.options = {name: value for name, value in options.items() if value is not None}
        self.batch_size: int | None = self.options.pop("batch_size", None)
        self.send = _options.as_list(self.options.pop("send", ()))
        self.logs = self.options.pop("logs", None) is not False
        self.progress: bool | None = self.options.pop("progress", None)
        self.returns_exceptions = bool(self.options.pop("return_exceptions", False))
        self.inputs = listed(self.options.pop("inputs", None))
        self.workdir: PathLike | None = self.options.pop("workdir", None)
        #: Where the workers of an earlier job that this caller continues have their working directory.
        self.workdir_place: str | None = None
        self.outputs = {
            name: [output_path(self.folder(), path) for path in listed(self.options.pop(name, None))]
            for name in ("outputs", "optional_outputs")
        }
        self.pin = pins_packages
        self.packages: list[str] | None = None
        self.use_packages(self.options.pop("packages", None))
        if self.options.pop("in_place", False):
            for name in ("workdir", "packages", "image", "conda", "verify"):
                if options.get(name) not in (None, False, "none"):
                    raise TypeError(f"`{name}` does not apply to calls that run in place")
            self.host = host or SHARED_DISK
            self.pin = False
        for name, given in software.items():
            self.options[name] = _program.resolve(transport, name, given, _environment.python_version())
        if host:
            if self.options.get("verify") not in (None, "none", {"mode": "none"}):
                fix = "use `local(task_agents=3, isolate=True)`"
                raise InvalidRequestError("`verify` needs a sandbox for each copy of a call", "invalid_request", [fix])
            self.options.setdefault("time_limit", HOST_TIME_LIMIT)
            if not self.options.setdefault("network", True):
                raise InvalidRequestError(
                    "`network=False` needs a sandbox", "invalid_request", ["use `local(isolate=True)`"]
                )

    def folder(self) -> Path:
        """Return the local folder that the folder of a call stands for."""
        if self.in_place:
            return Path(self.in_place["folder"])
        return Path(self.workdir or ".").expanduser().resolve()

    def use_packages(self, packages: Any) -> None:
        if packages is not None:
            self.pin = packages is not False
            self.packages = None if packages in (True, False) else _options.as_list(packages)

    def given_environ(self) -> set[str]:
        """Return the names of the environment variables that the options set."""
        return {*self.options.get("env", ()), *listed(self.options.get("secrets"))}

    def submit(self, function: Callable[P, T], /, *args: P.args, **kwargs: P.kwargs) -> PythonJob[T]:
        """Start ``function(*args, **kwargs)``, like `Client.submit`."""
        name = name_of(function)
        sender = Sender(self, self.transport)
        item = sender.pack(function, args, kwargs, "the function, a variable that it uses, or an argument")
        labels = {**self.options.get("labels", {}), **SINGLE_CALL_LABEL}
        return sender.start(name, [item], 1, labels=labels)

    def start_map(self, function: Callable[..., T], iterables: Sequence[Iterable[Any]]) -> PythonJob[list[T]] | None:
        """Start a map, unless it has no items."""
        name = name_of(function)
        sender = Sender(self, self.transport)
        items = sender.pack_map(function, iterables)
        batch_size = min(-(-len(items) // BATCHES_WANTED_MAX), BATCH_SIZE_MAX)
        return sender.start(name, items, batch_size) if items else None

    def continuing(self, first: Mapping[str, Any]) -> Caller:
        """Return a caller for further calls of the job whose spec is `first`."""
        # Other jobs share this caller, and must not inherit from this one.
        caller = copy.copy(self)
        if first.get("image") or first.get("conda"):
            caller.host = None
            caller.pin = False
        caller.in_place = first.get("in_place")
        if caller.in_place:
            caller.host = SHARED_DISK
            caller.pin = False
        caller.outputs = {name: first[name] for name in self.outputs}
        caller.workdir_place = first.get("workdir")
        caller.options = self.options | {"env": first["env"]}
        return caller

    def add(self, job: PythonCore, function: Any, iterables: Sequence[Iterable[Any]]) -> range:
        first = (job.status.get("request") or job.fetch_status()["request"])["spec"]
        caller = self.continuing(first)
        name = name_of(function)
        sender = Sender(caller, self.transport.waiting())
        sender.fields |= {name: first.get(name) for name in ("packages", "wheels")}
        if job.is_attached and first.get("modules"):
            sender.inputs.keep(job.transport, first)
        items = sender.pack_map(function, iterables)
        job.imported |= sender.imported
        job.classes |= sender.tracker.classes
        return sender.add(job, name, items) if items else range(0)


class Sender:
    """Packs the calls of one job or one executor, and sends them. One thread may pack while another sends.

    Attributes
    ----------
    pool : str or None
        Set for an executor. Only calls with the same value share workers.
    fields : dict
        Further fields of each spec.
    workers : WorkerGroup
        The workers that run the calls. By default, those of the client.
    reduce : callable or None
        See `Pickler`.
    """

    def __init__(self, caller: Caller, transport: Transport, pool: str | None = None) -> None:
        self._caller = caller
        self.transport = transport
        self.pool = pool
        self.fields: dict[str, Any] = {}
        self.workers = _workers.of_client(caller.transport)
        self.reduce: Callable[[Any], Any] | None = None
        self.is_executor = False
        self.env: dict[str, str] | None = caller.options.get("env")
        self.imported: set[str] = set()
        outputs = [path for paths in caller.outputs.values() for path in paths]
        self._folder = caller.folder()
        #: The working directory's path on a worker, or empty if calls have none.
        self.workdir_place = caller.workdir_place or ""
        if caller.host is SHARED_DISK and not caller.in_place:
            self.fields["in_place"] = SHARED_DISK.mark(self._folder, transport.json("GET", "/v1/users/self")["id"])
            self.env = SHARED_DISK.environment() | dict(self.env or {})
        if caller.host:
            prepare_in_place(caller.inputs, [os.path.join(caller.workdir or "", path) for path in outputs])
            self.inputs = Inputs((), ())
        else:
            workdir = self._folder if caller.workdir else None
            self.inputs = Inputs(caller.inputs, outputs, _roots.in_main_project, workdir)
            self.fields |= caller.outputs
            if workdir:
                self.workdir_place = mirrored(str(workdir))
            if self.workdir_place:
                self.fields["workdir"] = self.workdir_place
        #: What workers inherit, as of the first call, and the entries of the uploaded inputs.
        self._context: dict[str, Any] = {}
        self._uploaded: list[dict[str, Any]] | None = None
        self.spool, self._shipper = Spool(), Shipper(transport, is_open=pool is not None)
        self.tracker = Tracker(self.imported, self.inputs, caller.send)
        #: The initializer's pickle for each epoch that has calls.
        self._initializers: weakref.WeakKeyDictionary[_imports.Epoch, Packed] = weakref.WeakKeyDictionary()
        #: The epoch (the imports between two module reloads) of the calls that are being sent.
        self._epoch = _imports.epoch
        self._sources: Packed | None = None
        self._head: tuple[Pickler, Packed] | None = None
        self._is_head_a_name = False
        #: The long strings among the last call's arguments, by position.
        self._strings: dict[int, tuple[Any, Ref[Any] | None]] = {}
        #: The fields that select a worker, with the modules and the files that they provide.
        self._environment: tuple[dict[str, Any], set[str], Environment] | None = None

    def pack_initializer(self, initializer: Callable[[], object], call: Packed | None = None) -> Packed:
        """Copy what each worker calls first, unless that has been done for the epoch of this call."""
        epoch = call.epoch if call and call.epoch else _imports.epoch
        if epoch not in self._initializers:
            packed = CallPickler(Spool(), self.tracker).pack_call(initializer, "the initializer")
            self._initializers[epoch] = dataclasses.replace(packed, epoch=None)
        return self._initializers[epoch]

    def _pickler(self) -> CallPickler:
        if not self._context:
            self._context = {"pool": self.pool, "settings": _settings.describe(self.is_executor)}
            if self._caller.host:
                self._context |= self._caller.host.process(self._caller.given_environ(), self._caller.folder())
        return CallPickler(self.spool, self.tracker, self.reduce)

    def pack(
        self,
        function: Any,
        args: tuple[Any, ...],
        kwargs: dict[str, Any],
        what: str,
        seen: Any = None,
        kept_files: list[Any] | None = None,
    ) -> Item:
        """Return a copy of a call.

        `seen` has the arguments and keywords as the user gave them, if they differ. `kept_files` has the call's own
        input files from an earlier job.
        """
        seen_args, seen_kwargs = seen or (args, kwargs)
        # The keywords of a map are bound to its function.
        bound = function.keywords if self.inputs.selectors and isinstance(function, functools.partial) else {}
        own_files = kept_files or self.inputs.select(seen_args, bound | seen_kwargs, self.spool)
        if self._head and not own_files and all(map(_is_scalar, args)):
            return args
        if not seen:
            seen_args = args = tuple(map(self._shared_if_constant, args, itertools.count()))
        pickler = self._pickler()
        pickler.is_for_one_call = True
        if self._head:
            pickler.follow(self._head[0])
        first = _likely_shared([*([] if seen else [function]), *seen_args, *seen_kwargs.values()])
        packed = pickler.pack_call((first, function, args, kwargs), what, may_have_changed=self._head is None)
        packed.files = own_files
        packed.caption = _captions.of_arguments(_captions.parameter_names(function), args, kwargs)
        return packed

    def _shared_if_constant(self, value: Any, position: int) -> Any:
        """Replace a long string that recurs between calls by a shared value. No call can change it."""
        last, ref = self._strings.pop(position, (None, None))
        if type(value) not in (bytes, str) or len(value) < OWN_BLOB_BYTES_MIN:
            return value
        self._strings[position] = (value, ref := (ref or Ref(value)) if value is last else None)
        return ref or value

    def pack_head(self, function: Any) -> None:
        """Copy the function that all calls have."""
        self._shipper.parameter_names = _captions.parameter_names(function)
        pickler = self._pickler()
        self._head = (pickler, pickler.pack_call(function, "the function, or a variable that it uses,"))
        self._is_head_a_name = is_global(function)

    def pack_map(self, function: Any, iterables: Sequence[Iterable[Any]]) -> list[Item]:
        """Pack a call for each item, while holding only one of them in memory."""
        self.spool = Spool(is_static=_STATIC_ITERABLES.issuperset(map(type, iterables)))
        # The function is pickled once, unless a generator could change what it holds between two calls.
        if is_global(function) or types.GeneratorType not in map(type, iterables):
            self.pack_head(function)
        calls = itertools.islice(zip(*iterables, strict=False), ITEMS_MAX + 1)
        if not self.inputs.selectors and all(map(_has_only_scalars, iterables)):
            items: list[Item] = list(calls)
        else:
            items = [self.pack(function, args, {}, f"item {number}") for number, args in enumerate(calls)]
        if len(items) > ITEMS_MAX:
            fix = "do more work in each call, or use an executor's `map` with `buffersize=`"
            raise InvalidRequestError(f"a map is limited to {ITEMS_MAX:,} items", "too_many_items", [fix])
        return items

    def environment(self) -> dict[str, Any]:
        """Upload the project and the inputs, unless they are unchanged, and return their part of a spec."""
        caller = self._caller
        imported = set(self.imported)
        in_place = caller.host is not None and not caller.pin
        found = _environment.minimal() if in_place else self._capture(imported)
        if self._environment is None or self._environment[1:] != (imported, found):
            context = self._context | {"import_path": found.import_path, "reloads": self._epoch.number}
            context["outputs"] = self.inputs.outputs
            place = self.workdir_place or mirrored(str(self._folder))
            volumes = [volume.partition(":")[0] for volume in listed(caller.options.get("volumes"))]
            fields: dict[str, Any] = {}
            if caller.host:
                context |= caller.host.modules(imported, self._context["path"]) if in_place else {"path": []}
            else:
                client = found.client_paths({str(self._folder): place} if self.workdir_place else {})
                fields |= {"cwd": place, "client": client}
                context |= {"roots": found.roots, "separator": os.sep, "has_volumes": bool(volumes)}
                context |= {"place": place, "folders": client["folders"]}
            if self._uploaded is None:
                self._uploaded = self.inputs.upload(self.transport)
            modules = WORKER_MODULES | {CONTEXT_PATH: json.dumps(context).encode()}
            entries = found.entries(place, self.inputs, self._uploaded, bool(self.workdir_place), volumes)
            fields["modules"] = self._shipper.manifest(modules, entries, found.blobs(entries))
            fields["placeholders"] = any(entry.get("type") == "placeholder" for entry in entries)
            if found.is_unresolved and "packages" not in self.fields:
                fields |= _program.resolve_packages(self.transport, found.packages, _environment.python_version())
            elif caller.packages is not None or found.packages:
                fields["packages"] = found.packages
            # Workers on this machine read the files later, when any of them may have been edited.
            sources = self._epoch.sources(imported, only_edited=not in_place)
            self._sources = Pickler(Spool(), set()).pack(sources, "the source") if sources else None
            self._environment = (fields, imported, found)
        return self._environment[0]

    def _capture(self, imported: set[str]) -> Environment:
        """Read the project, unless it has been read for earlier calls that need the same modules."""
        if self._environment and self._environment[1] == imported:
            return self._environment[2]
        return _environment.capture(
            imported,
            pin=self._caller.pin,
            requirements=self._caller.packages or (),
            loaded=self._epoch.sources_by_path,
        )

    def start(self, name: str, items: Sequence[Item], batch_size: int, **overrides: Any) -> PythonJob[Any]:
        """Submit a job. `batch_size` is a default, and `overrides` are `TaskOptions`."""
        caller = self._caller
        if caller.batch_size is not None:
            batch_size = caller.batch_size
        elif self.workdir_place or self.inputs.outputs:
            batch_size = 1

        def submit(spec: dict[str, Any]) -> Any:
            options = {"name": name} | caller.options | {"env": self.env} | overrides
            body = _options.submission("python", spec | {"batch_size": batch_size}, options)
            # An argument has to succeed, even if `after_any` names it too.
            after = [*body.get("after", ()), *({"job": job} for job in spec["argument_jobs"])]
            body["after"] = list({each["job"]: each for each in after}.values())
            return self.transport.json("POST", "/v1/jobs", body=body)

        status = self.post(submit, name, items)
        handle = PythonJob[Any](self.transport, status)
        job = python_core_of(handle)
        job.own(None if status.get("open") else len(items), caller.logs, self.pool is not None)
        job.next_task = len(items)
        job.progress = caller.progress
        job.returns_exceptions = caller.returns_exceptions
        self.set_destination(job)
        job.is_in_place = caller.host is not None
        job.imported = self.imported
        job.classes = self.tracker.classes
        job.caller = caller
        return handle

    def set_destination(self, job: PythonCore) -> None:
        """Have a job's files come back to this machine."""
        if self.workdir_place:
            job.workdir = WorkdirDestination(self._folder)
        elif self.inputs.outputs:
            job.destination = OutputDestination(self._folder, self.inputs.outputs)

    def add(self, job: PythonCore, name: str, items: Sequence[Item]) -> range:
        """Add calls to an open job, and return their numbers."""

        def append(spec: dict[str, Any]) -> Any:
            body = _options.place({"spec": spec}, {"env": self.env})
            body |= {"first": job.next_task, "nonce": os.urandom(16).hex()}
            conflict_count = 0
            while True:
                try:
                    return self.transport.json("POST", f"{job.path}/tasks", body=body)
                except ConflictError as error:
                    if "next_task" not in error.problem or conflict_count == CONFLICTS_MAX:
                        raise
                    body["first"] = error.problem["next_task"]
                    conflict_count += 1

        added = self.post(append, name, items)
        tasks = range(added["first"], added["first"] + added["count"])
        self.workers.note_job(job.id)
        job.next_task = tasks.stop
        return tasks

    def post(self, send: Callable[[dict[str, Any]], Any], name: str, items: Sequence[Item]) -> Any:
        """Upload what some calls need, and pass their spec to `send`."""
        head = self._head[1] if self._head else None
        first = head or items[0]
        if isinstance(first, Packed) and first.epoch and first.epoch is not self._epoch:
            self._epoch = first.epoch
            self._environment = None

        def attempt() -> Any:
            environment = self.environment()
            spec = self._shipper.calls(
                {"head": head, "initializer": self._initializers.get(self._epoch), "sources": self._sources},
                items,
                is_head_a_name=self._is_head_a_name,
                is_pool=self.pool is not None,
                logging=_logging.describe(),
                libraries=self._libraries(),
            )
            spec |= {"python": _environment.python_version(), "name": name, "worker_group": self.workers.name}
            response = send(spec | environment | self.fields)
            if new_job := response.get("id"):
                self.workers.note_job(new_job)
                self.transport.link.manifests.append(environment["modules"])
            return response

        # A file may have been deleted with the last job that used it. Most likely, that is one of the modules.
        for forget in (self._forget_modules, self.forget_uploads):
            try:
                return attempt()
            except ForgeError as error:
                # A lost file is reported as an `invalid_request`, with its own code only on the field.
                is_lost = any(field["code"] == "blob_lost" for field in error.problem.get("errors") or ())
                if error.code != "blob_missing" and not is_lost:
                    raise
            forget()
        return attempt()

    def _libraries(self) -> list[str]:
        """Return the libraries that the calls may import, and that a worker thus has to configure first."""
        names = set(self.imported)
        for record in self._epoch.reachable(names):
            names |= record.imports
        return sorted({name.partition(".")[0] for name in names} & {"pandas", "sklearn"})

    def _forget_modules(self) -> None:
        self.transport.link.manifests.clear()
        self.transport.link.packages.clear()
        self._environment = None

    def forget_uploads(self) -> None:
        """Assume that the hub has none of the files that were sent so far."""
        self._shipper.forget()
        self._forget_modules()
        self._uploaded = None


def _likely_shared(values: list[Any]) -> list[Any]:
    """Return the long containers, and then the other objects, among some arguments or in short containers of theirs.

    A pickle numbers its objects, so these have the same opcodes in several calls only if they come before what varies.
    """
    long = []
    others = []
    for value in itertools.islice(values, SEARCHED_MAX):  # Breadth first
        if type(value) not in _CONTAINERS:
            others += [] if _is_scalar(value) else [value]
        elif len(value) > SEARCHED_MAX:
            long.append(value)
        else:
            values += value.values() if type(value) is dict else value
    return sorted(long, key=len, reverse=True) + others


def _is_scalar(value: Any) -> bool:
    return type(value) in _SCALARS or (type(value) is str and len(value) < SPOOLED_BYTES_MIN)


def _has_only_scalars(values: Iterable[Any]) -> bool:
    """Return whether the values are known to need no packing, without consuming an iterator."""
    return type(values) is range or (type(values) in (list, tuple) and _SCALARS.issuperset(map(type, values)))


def name_of(function: Any) -> str:
    """Return a function's name for display. Raises `TypeError` if it is not callable."""
    if not callable(function):
        raise TypeError(f"expected a function, but got {type(function).__name__}")
    while isinstance(function, functools.partial):
        function = function.func
    name = str(getattr(function, "__name__", None) or type(function).__name__)
    return "".join(filter(str.isprintable, name))[:NAME_CHARACTERS_MAX] or "function"
