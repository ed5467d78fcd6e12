"""Submits calls of Python functions as jobs of the kind `python`.

spec
    The part of a request that describes the calls and what their workers need.
host
    Describes this process to workers that share its disk and interpreter: those of `local()` or, for the option
    `in_place`, other machines (`SHARED_DISK`). Without a host, workers run in a sandbox and get copies of files.
context
    A JSON file that tells a worker what to inherit from this process. Only calls with equal contexts share workers.
epoch
    This process's imports between two module reloads.
item
    The packed form of a single call. A map's function is packed only once, as the *head* of all its items.
"""

from __future__ import annotations

import base64
import copy
import functools
import json
import math
import os
import struct
import sys
from collections.abc import Callable, Iterable, Mapping, Sequence
from pathlib import Path
from typing import Any, NamedTuple, ParamSpec, TypeVar

from ..errors import ConflictError, ForgeError, InvalidRequestError, warn
from ..files._destination import OutputDestination, WorkdirDestination
from ..files._inputs import Inputs, PathLike, listed, output_path, prepare_in_place
from ..files._spool import Spool
from ..jobs import _options
from ..project import _environment, _roots
from ..project._host import SHARED_DISK, Host
from ..project._layout import Environment, mirrored
from ..transport import _program
from ..transport._transport import Transport
from . import _logging, _settings, _workers
from ._core import SINGLE_CALL_LABEL, PythonCore, python_core_of
from ._packing import Packer
from ._pickling import Packed, Pickler
from ._shipping import CONTEXT_PATH, WORKER_MODULES, Item, Shipper
from ._values import PythonJob
from .state import _imports
from .state._tracker import Tracker

P = ParamSpec("P")
T = TypeVar("T")

#: A lease costs the hub about a millisecond, so a larger map of short calls is divided into about this many batches.
BATCHES_WANTED_MAX = 4096
BATCH_SIZE_MAX = 1000
NAME_CHARACTERS_MAX = 60
#: How often other clients may take an open job's next task number before an addition fails.
CONFLICTS_MAX = 1000
#: The time limit of calls without a sandbox: the longest that the hub accepts, since a process pool has none.
UNSANDBOXED_TIME_LIMIT = "30d"


class Caller:
    """Submits calls with the `CallOptions` that a `Runner` has validated."""

    def __init__(
        self, transport: Transport, options: Mapping[str, Any], pins_packages: bool, host: Host | None
    ) -> None:
        software = _options.convert({name: options.get(name) for name in ("image", "conda")})
        if software and options.get("packages"):
            raise TypeError("`packages` cannot be added to an image or a conda environment; make them part of it")
        if software:
            # An image or a conda environment has its own interpreter and packages.
            host = None
            pins_packages = False
        self.transport = transport
        self.host = host
        #: Set only by `for_existing_job`: the fields `in_place` and `workdir` of that job's spec.
        self.existing_in_place: Mapping[str, Any] | None = None
        self.remote_workdir: str | None = None
        #: The options that go to the hub. The options that the client applies are popped into attributes below.
        self.options = {name: value for name, value in options.items() if value is not None}
        self.batch_size: int | None = self.options.pop("batch_size", None)
        #: Further variables or modules to send with the calls.
        self.send = _options.as_list(self.options.pop("send", ()))
        self.logs = self.options.pop("logs", None) is not False
        self.progress: bool | None = self.options.pop("progress", None)
        self.returns_exceptions = bool(self.options.pop("return_exceptions", False))
        self.inputs = listed(self.options.pop("inputs", None))
        self.workdir: PathLike | None = self.options.pop("workdir", None)
        self.outputs = {
            name: [output_path(self.folder(), path) for path in listed(self.options.pop(name, None))]
            for name in ("outputs", "optional_outputs")
        }
        #: Whether agents install the versions of packages that this process has.
        self.pins_packages = pins_packages
        self.packages: list[str] | None = None
        self.use_packages(self.options.pop("packages", None))
        if self.options.pop("in_place", False):
            self._run_in_place(options)
        for name, requested in software.items():
            self.options[name] = _program.resolve(transport, name, requested, _environment.python_version())
        if host:
            self._run_without_sandbox()

    def _run_in_place(self, options: Mapping[str, Any]) -> None:
        for name in ("workdir", "packages", "image", "conda", "verify"):
            if options.get(name) not in (None, False, "none"):
                raise TypeError(
                    f"`{name}` does not apply to calls that run in place (directly in your folder, on a shared disk)"
                )
        self.host = self.host or SHARED_DISK
        self.pins_packages = False

    def _run_without_sandbox(self) -> None:
        """Apply the defaults of a process pool, and reject the options that need a sandbox."""
        self.options = {"time_limit": UNSANDBOXED_TIME_LIMIT, "network": True} | self.options
        if self.options.get("verify") not in (None, "none", {"mode": "none"}):
            fix = "use `local(task_agents=3, isolate=True)`"
            raise InvalidRequestError(
                "`verify` runs calls more than once, so each run needs a sandbox of its own", "invalid_request", [fix]
            )
        if not self.options["network"]:
            fix = "use `local(isolate=True)`"
            raise InvalidRequestError("`network=False` needs a sandbox", "invalid_request", [fix])

    @property
    def is_sandboxed(self) -> bool:
        return self.host is None

    @property
    def is_on_this_machine(self) -> bool:
        return self.host not in (None, SHARED_DISK)

    def folder(self) -> Path:
        """Return the local folder in which calls start, either directly or in a copy of it."""
        if self.existing_in_place:
            return Path(self.existing_in_place["folder"])
        return Path(self.workdir or ".").expanduser().resolve()

    def use_packages(self, packages: Any) -> None:
        """Apply the option `packages`: False to pin nothing, True to pin what calls use, or further requirements."""
        if packages is not None:
            self.pins_packages = packages is not False
            self.packages = None if packages in (True, False) else _options.as_list(packages)

    def concurrency(self) -> int:
        """Return how many calls with these options the cluster can run at once, or 1 if none."""
        # Have the hub plan a job with one empty call. A plan runs nothing, so the same bytes serve as its function.
        pickled_none = b"N."
        index = struct.pack("<3Q", 1, 0, len(pickled_none))  # The item count, and the item's start and end.
        dummy = {"base64": base64.b64encode(index + pickled_none).decode()}
        spec = {"python": _environment.python_version(), "function": dummy, "items": dummy}
        plan = self.transport.json(
            "POST",
            "/v1/plans",
            body=_options.submission("python", spec, self.options | {"after": None, "idle_timeout": None}),
        )
        return max(1, int(plan["capacity"]["concurrency"]))

    def describe_process(self, is_executor: bool) -> dict[str, Any]:
        """Return what workers inherit from this process as it is now."""
        # Colleagues can read this description, so the script's arguments travel privately, with each call's variables.
        inherited: dict[str, Any] = {"settings": _settings.describe(is_executor), "argv": list(map(str, sys.argv[:1]))}
        if self.host:
            overridden = {*self.options.get("env", ()), *listed(self.options.get("secrets"))}
            inherited |= self.host.process(overridden, self.folder())
        return inherited

    def submit(self, function: Callable[P, T], /, *args: P.args, **kwargs: P.kwargs) -> PythonJob[T]:
        """Start ``function(*args, **kwargs)``, like `Client.submit`."""
        name = name_of(function)
        sender = Sender(self, self.transport)
        item = sender.packer.pack(function, args, kwargs, "the function, a variable that it uses, or an argument")
        labels = {**self.options.get("labels", {}), **SINGLE_CALL_LABEL}
        return sender.start(name, [item], 1, labels=labels)

    def start_map(self, function: Callable[..., T], iterables: Sequence[Iterable[Any]]) -> PythonJob[list[T]] | None:
        """Start a map, unless it has no items."""
        name = name_of(function)
        sender = Sender(self, self.transport)
        items = sender.packer.pack_map(function, iterables)
        batch_size = min(math.ceil(len(items) / BATCHES_WANTED_MAX), BATCH_SIZE_MAX)
        return sender.start(name, items, batch_size) if items else None

    def for_existing_job(self, spec: Mapping[str, Any]) -> Caller:
        """Return a caller whose calls run in the same folder and environment as the job submitted with `spec`."""
        # Change a copy, because other jobs share `self`.
        caller = copy.copy(self)
        if spec.get("image") or spec.get("conda"):
            caller.host = None
            caller.pins_packages = False
        caller.existing_in_place = spec.get("in_place")
        if caller.existing_in_place:
            caller.host = SHARED_DISK
            caller.pins_packages = False
        caller.outputs = {name: spec[name] for name in self.outputs}
        caller.remote_workdir = spec.get("workdir")
        caller.options = self.options | {"env": spec["env"]}
        return caller

    def add(self, job: PythonCore, function: Any, iterables: Sequence[Iterable[Any]]) -> range:
        """Add a map to an open job, with the packages that the job started with, and return the new calls' numbers."""
        request = job.status.get("request") or job.fetch_status()["request"]
        original_spec = request["spec"]
        caller = self.for_existing_job(original_spec)
        name = name_of(function)
        sender = Sender(caller, self.transport.waiting())
        sender.fields |= {field: original_spec.get(field) for field in ("packages", "wheels")}
        if job.is_attached and original_spec.get("modules"):
            # Another process has submitted the job, so reuse its input files, which the manifest `modules` lists.
            sender.inputs.keep(job.transport, original_spec)
        items = sender.packer.pack_map(function, iterables)
        job.imported |= sender.imported
        job.classes |= sender.tracker.classes
        return sender.add(job, name, items) if items else range(0)


class _Setup(NamedTuple):
    """What workers get for calls that need the `imported` modules of one epoch."""

    epoch: _imports.Epoch
    imported: set[str]
    environment: Environment
    #: The fields of a spec that select a worker.
    fields: dict[str, Any]
    #: The source of the modules whose files may differ from what this process has imported.
    sources: Packed | None


class Sender:
    """Sends the calls of one job or one executor. One thread may use its `packer` while another sends.

    Attributes
    ----------
    pool_key : str or None
        Set for an executor, and for a retry with an initializer. Only calls with equal keys share workers.
    fields : dict
        Fields that are added to each spec, and override the computed ones.
    remote_workdir : str
        The path of the copy of the option `workdir` on a worker, or empty if the calls have none.
    workers : WorkerGroup
        The workers that run the calls. By default, those of the client.
    """

    def __init__(
        self, caller: Caller, transport: Transport, pool_key: str | None = None, is_executor: bool = False
    ) -> None:
        self._caller = caller
        self.transport = transport
        self.pool_key = pool_key
        self.workers = _workers.of_client(caller.transport)
        self._folder = caller.folder()
        self.remote_workdir = caller.remote_workdir or ""
        if caller.workdir and caller.is_sandboxed:
            self.remote_workdir = mirrored(str(self._folder))
        self.fields = self._folder_fields()
        self.env: dict[str, str] | None = caller.options.get("env")
        if "in_place" in self.fields:
            # The workers are on other machines, so this process's environment variables have to be sent.
            self.env = SHARED_DISK.environment() | dict(self.env or {})
        self.inputs = self._find_inputs()
        #: The modules that the calls need. The tracker adds to this set while calls are packed.
        self.imported: set[str] = set()
        self.tracker = Tracker(self.imported, self.inputs, caller.send, sends_arguments=not caller.is_on_this_machine)
        self.packer = Packer(self.tracker, functools.partial(caller.describe_process, is_executor))
        self._shipper = Shipper(transport, is_open=pool_key is not None)
        #: The manifest entries of the inputs, or None until the inputs have been uploaded.
        self._input_entries: list[dict[str, Any]] | None = None
        self._last_setup: _Setup | None = None

    def _folder_fields(self) -> dict[str, Any]:
        """Return the fields of a spec that say where calls run, and which of their files are kept."""
        caller = self._caller
        starts_in_place_job = caller.host is SHARED_DISK and not caller.existing_in_place
        if starts_in_place_job:
            user = self.transport.json("GET", "/v1/users/self")["id"]
            return {"in_place": SHARED_DISK.write_marker(self._folder, user)}
        if not caller.is_sandboxed:
            return {}
        return {**caller.outputs, "workdir": self.remote_workdir} if self.remote_workdir else dict(caller.outputs)

    def _find_inputs(self) -> Inputs:
        """Return the files to send, which are none if the calls run in the folder itself."""
        caller = self._caller
        outputs = [path for paths in caller.outputs.values() for path in paths]
        if not caller.is_sandboxed:
            prepare_in_place(caller.inputs, [os.path.join(caller.workdir or "", path) for path in outputs])
            return Inputs((), ())
        return Inputs(caller.inputs, outputs, _roots.in_main_project, self._folder if caller.workdir else None)

    def _set_up(self, epoch: _imports.Epoch) -> _Setup:
        """Upload the project and the inputs, or reuse the last upload if its epoch and modules are the same."""
        imported = set(self.imported)
        if self._last_setup and (self._last_setup.epoch, self._last_setup.imported) == (epoch, imported):
            return self._last_setup
        caller = self._caller
        # These two keys give each pool and each epoch separate workers.
        context: dict[str, Any] = self.packer.inherited | {"pool": self.pool_key, "reloads": epoch.number}
        if caller.host and not caller.pins_packages:
            environment = _environment.minimal()
            context |= caller.host.modules(imported, context["path"])
            # Workers read modules from this disk later, maybe after an edit, so send every source as it was imported.
            sources = epoch.sources(imported, only_edited=False)
        else:
            environment = self._capture(imported, epoch)
            # Workers import from uploaded copies of the current files, and not from this process's `sys.path`.
            context["path"] = []
            sources = epoch.sources(imported, only_edited=True)
        fields = self._upload_files(environment, context) | self._package_fields(environment)
        packed_sources = Pickler(Spool(), set()).pack(sources, "the source") if sources else None
        self._last_setup = _Setup(epoch, imported, environment, fields, packed_sources)
        return self._last_setup

    def _capture(self, imported: set[str], epoch: _imports.Epoch) -> Environment:
        caller = self._caller
        requirements = caller.packages or ()
        return _environment.capture(
            imported, pin=caller.pins_packages, requirements=requirements, loaded=epoch.sources_by_path
        )

    def _upload_files(self, environment: Environment, context: dict[str, Any]) -> dict[str, Any]:
        """Upload the project, the inputs and the context, and return the spec fields that refer to them."""
        fields: dict[str, Any] = {}
        context = context | {"import_path": environment.import_path, "outputs": self.inputs.outputs}
        if self._caller.is_sandboxed:
            fields = {"cwd": self._remote_cwd(), "client": self._describe_client(environment)}
            context |= self._path_translation(environment, fields["client"])

        if self._input_entries is None:
            self._input_entries = self.inputs.upload(self.transport)
        has_workdir = bool(self.remote_workdir)
        cwd = self._remote_cwd()
        entries = environment.entries(cwd, self.inputs, self._input_entries, has_workdir, self._volumes())
        runtime_files = WORKER_MODULES | {CONTEXT_PATH: json.dumps(context).encode()}
        # Despite its name, `modules` is the manifest of all of a worker's files.
        fields["modules"] = self._shipper.manifest(runtime_files, entries, environment.blobs(entries))
        # A placeholder stands for a project file that is not sent.
        fields["placeholders"] = any(entry.get("type") == "placeholder" for entry in entries)
        return fields

    def _remote_cwd(self) -> str:
        """Return the path, among the job's files, of the copy of the folder in which calls start."""
        return self.remote_workdir or mirrored(str(self._folder))

    def _volumes(self) -> list[str]:
        return [volume.partition(":")[0] for volume in listed(self._caller.options.get("volumes"))]

    def _describe_client(self, environment: Environment) -> dict[str, Any]:
        """Return the `client` of a spec: the paths that the copies have here, and the virtual environment."""
        client = environment.client_paths({str(self._folder): self.remote_workdir} if self.remote_workdir else {})
        if environment.venv and not self._has_earlier_packages():
            client["venv"] = environment.venv
        return client

    def _path_translation(self, environment: Environment, client: dict[str, Any]) -> dict[str, Any]:
        """Return the part of a worker's context with which it translates this machine's paths into its own."""
        return {
            "roots": environment.roots,
            "separator": os.sep,
            "has_volumes": bool(self._volumes()),
            "place": self._remote_cwd(),
            "client_place": mirrored(os.getcwd()),
            "folders": client["folders"],
        }

    def _has_earlier_packages(self) -> bool:
        """Return whether these calls are added to a job whose first calls have decided what is installed."""
        return "packages" in self.fields

    def _package_fields(self, environment: Environment) -> dict[str, Any]:
        """Return the fields of a spec that say what an agent installs."""
        if environment.is_unresolved and not self._has_earlier_packages():
            return _program.resolve_packages(self.transport, environment.packages, _environment.python_version())
        if self._caller.packages is not None or environment.packages:
            return {"packages": environment.packages}
        return {}

    def start(self, name: str, items: Sequence[Item], batch_size: int, **overrides: Any) -> PythonJob[Any]:
        """Submit a job. `batch_size` is a default, and `overrides` are `TaskOptions`."""
        caller = self._caller
        if caller.batch_size is not None:
            batch_size = caller.batch_size
        elif self.remote_workdir or self.inputs.outputs:
            # Files are collected for each task, so each call needs a task of its own.
            batch_size = 1

        def submit(spec: dict[str, Any]) -> Any:
            options = {"name": name} | caller.options | {"env": self.env} | overrides
            body = _options.submission("python", spec | {"batch_size": batch_size}, options)
            body["after"] = with_argument_jobs(body.get("after", ()), spec)
            return self.transport.json("POST", "/v1/jobs", body=body)

        return self._new_handle(self.post(submit, name, items), len(items))

    def _new_handle(self, status: Mapping[str, Any], call_count: int) -> PythonJob[Any]:
        """Return the handle of a job that has just been submitted."""
        caller = self._caller
        handle = PythonJob[Any](self.transport, status)
        job = python_core_of(handle)
        final_count = None if status.get("open") else call_count
        job.mark_submitted(final_count, shows_output=caller.logs, serves_executor=self.pool_key is not None)
        job.next_task = call_count
        job.progress = caller.progress
        job.returns_exceptions = caller.returns_exceptions
        self.set_destination(job)
        job.is_in_place = not caller.is_sandboxed
        job.imported = self.imported
        job.classes = self.tracker.classes
        job.caller = caller
        return handle

    def set_destination(self, job: PythonCore) -> None:
        """Have a job's files come back to this machine."""
        if self.remote_workdir:
            job.workdir = WorkdirDestination(self._folder)
        elif self.inputs.outputs:
            job.destination = OutputDestination(self._folder, self.inputs.outputs, self.inputs.hidden_by_outputs)
        if job.has_unsaved_files():
            self.transport.link.jobs_with_files[job.id] = job

    def add(self, job: PythonCore, name: str, items: Sequence[Item]) -> range:
        """Add calls to an open job, and return their numbers."""

        def append(spec: dict[str, Any]) -> Any:
            body = _options.place({"spec": spec}, {"env": self.env})
            # Naming the first new task's number makes the request safe to repeat. If another client has taken that
            # number, the hub answers with a conflict that has the next free number.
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
        """Upload what some calls need, pass their spec to `send`, and return the hub's response.

        The hub may have deleted an uploaded file along with the last job that used it. If the hub reports a missing
        file, the second attempt uploads the modules again, and the third uploads everything again.
        """
        for forget in (self._forget_modules, self.forget_uploads):
            try:
                return self._post_once(send, name, items)
            except ForgeError as error:
                # A lost file is reported as an `invalid_request`, with its own code only on the field.
                is_lost = any(field["code"] == "blob_lost" for field in error.problem.get("errors") or ())
                if error.code != "blob_missing" and not is_lost:
                    raise
            forget()
        return self._post_once(send, name, items)

    def _post_once(self, send: Callable[[dict[str, Any]], Any], name: str, items: Sequence[Item]) -> Any:
        spec = self._upload(name, items)
        self._warn_of_unsaved_dependencies(spec["argument_jobs"])
        response = send(spec)
        if new_job := response.get("id"):
            self.workers.note_job(new_job)
            self.transport.link.manifests.append(spec["modules"])
        return response

    def _warn_of_unsaved_dependencies(self, argument_jobs: Iterable[str]) -> None:
        """Calls get the folder as it is now, without the files that the jobs which they wait for will add to it."""
        after = [job for name in ("after", "after_any") for job in _options.as_list(self._caller.options.get(name, ()))]
        for job_id in (*argument_jobs, *(getattr(job, "id", job) for job in after)):
            job = self.transport.link.jobs_with_files.get(job_id)
            if job and job.has_unsaved_files():
                problem = f"these calls do not get the output files of job {job_id}"
                warn(f"{problem}; if they need them, call that job's `result()` first")

    def _upload(self, name: str, items: Sequence[Item]) -> dict[str, Any]:
        """Upload calls of one epoch with all that they need, and return their spec."""
        head = self.packer.map_function
        epoch = _epoch_of(head.packed if head else items[0])
        setup = self._set_up(epoch)
        common_pickles = {
            "head": head.packed if head else None,
            "initializer": self.packer.initializers.get(epoch),
            "sources": setup.sources,
        }
        spec = self._shipper.calls(
            common_pickles,
            items,
            head.parameter_names if head else (),
            is_head_a_name=bool(head and head.is_name),
            is_pool=self.pool_key is not None,
            logging=_logging.describe(),
            libraries=self._libraries(epoch),
        )
        spec |= {"python": _environment.python_version(), "name": name, "worker_group": self.workers.name}
        return spec | setup.fields | self.fields

    def _libraries(self, epoch: _imports.Epoch) -> list[str]:
        """Return the libraries that the calls may import, and that a worker thus has to configure first."""
        names = set(self.imported)
        for record in epoch.reachable(names):
            names |= record.imports
        return sorted({name.partition(".")[0] for name in names} & {"pandas", "sklearn"})

    def read_files_again(self, is_busy: bool) -> None:
        """Have the next calls get the project and the inputs as they are now. Only what has changed is uploaded.

        If workers are busy, a new size of a file that is not sent does not replace them: a script that appends each
        result to a file would otherwise get a new worker for every call.
        """
        if not self._caller.is_sandboxed:
            return
        if self.inputs.list_again():
            self._input_entries = None
            self._last_setup = None
        elif last := self._last_setup:
            current = self._capture(last.imported, last.epoch)
            if current != last.environment and not (
                is_busy and current.without_sizes() == last.environment.without_sizes()
            ):
                self._last_setup = None

    def _forget_modules(self) -> None:
        self.transport.link.manifests.clear()
        self.transport.link.packages.clear()
        self._last_setup = None

    def forget_uploads(self) -> None:
        """Assume that the hub has none of the files that were sent so far."""
        self._shipper.forget()
        self._forget_modules()
        self._input_entries = None


def _epoch_of(item: Item) -> _imports.Epoch:
    """Return the imports with which a call was packed. Scalar arguments do not depend on any."""
    return item.epoch if isinstance(item, Packed) and item.epoch else _imports.epoch


def with_argument_jobs(after: Iterable[dict[str, Any]], spec: Mapping[str, Any]) -> list[dict[str, Any]]:
    """Add the jobs that calls take as arguments to a job's dependencies. They must succeed, even in `after_any`."""
    by_job = {dependency["job"]: dependency for dependency in after}
    by_job |= {job: {"job": job} for job in spec["argument_jobs"]}
    return list(by_job.values())


def name_of(function: Any) -> str:
    """Return a function's name for display. Raises `TypeError` if it is not callable."""
    if not callable(function):
        raise TypeError(f"expected a function, but got {type(function).__name__}")
    while isinstance(function, functools.partial):
        function = function.func
    name = str(getattr(function, "__name__", None) or type(function).__name__)
    return "".join(filter(str.isprintable, name))[:NAME_CHARACTERS_MAX] or "function"
