"""Submits the calls that did not succeed again, with the code and the variables that this process has now.

The calls are loaded here and packed like new ones. They keep their numbers, and the hub keeps the others' results.
"""

from __future__ import annotations

import os
import tempfile
import types
from collections.abc import Callable, Mapping
from pathlib import Path
from typing import Any

from ...errors import ConflictError, InvalidRequestError, UnpicklableError, warn
from ...files import _blobs
from ...files._inputs import listed
from ...jobs import _options
from .._calls import Caller, Sender, name_of, with_argument_jobs
from .._core import PythonCore, python_core_of
from .._shipping import Item
from .._values import PythonJob
from ..state import _code, _imports
from ._current import UNDEFINED, CurrentCode, find, is_joblib_batch, replace_function, stored_functions
from ._stored import Call, StoredJob, StoredSpec

#: joblib raises an exception before its job has been stopped, so an open job gets this long to end.
CLOSING_SECONDS = 1.0

_OPTIONS = _options.RETRY_OPTIONS | {"inputs", "packages", "workdir"}
_NOT_SUCCEEDED = {"state": "failed,cancelled,queued,running"}


def retry(job: PythonJob[Any], function: Callable[..., Any] | None, options: Mapping[str, Any]) -> Any:
    """See `PythonJob.retry`. Returns None if the calls can only be repeated as they were submitted."""
    _check_option_names(options)
    _check_closed(job)
    if job.wait().state == "succeeded":
        raise ConflictError(f"all calls of job {job.id} have succeeded", "invalid_transition")
    core = python_core_of(job)
    with tempfile.TemporaryDirectory(prefix="forge-retry-") as folder:
        attempt = _Retry(core, StoredJob(core, Path(folder)), function, dict(options))
        try:
            return attempt.submit()
        except UnpicklableError as error:
            lacks_the_code = error.code == UNDEFINED
            is_unchanged = function is None and options.keys() <= _options.RETRY_OPTIONS
            hub_can_repeat_it = is_unchanged and not attempt.has_additions
            if not (lacks_the_code and hub_can_repeat_it):
                raise
            warn(f"{error.detail}, so the retry runs the code and the variables that job {job.id} was submitted with")
    return None


def _check_option_names(options: Mapping[str, Any]) -> None:
    """Raise `TypeError` for an option that a retry does not have."""
    _options.convert(dict.fromkeys(options), _OPTIONS)


def _check_closed(job: PythonJob[Any]) -> None:
    """Raise unless a job takes no more calls, or ends within `CLOSING_SECONDS`."""
    if job.status().get("open"):
        core = python_core_of(job)
        core.transport.request("GET", core.path, wait=CLOSING_SECONDS)
    if job.status().get("open") and not job.done():
        fix = "shut down its executor, or call `close()` on the job; then retry it"
        raise ConflictError(f"job {job.id} is still open for more calls", "invalid_transition", [fix])


class _Retry:
    """Builds the retry of one job. A `corrected` function replaces the stored one, and `options` are the user's."""

    def __init__(self, job: PythonCore, stored: StoredJob, corrected: Any, options: dict[str, Any]) -> None:
        status = job.fetch_status()
        self._job = job
        self._request = status["request"]
        self._corrected = corrected
        self._options = options
        #: The calls with which the job was submitted. Each later addition to it has a spec of its own.
        self._first = CurrentCode(StoredSpec(stored, self._request["spec"], 0))
        self._count = status["progress"]["total"] or len(self._first.spec.tasks)
        self.has_additions = self._count > len(self._first.spec.tasks)
        #: The tasks that run again, in ascending order.
        self._tasks = self._find_tasks(stored, is_planned=status["progress"]["total"] > 0)
        #: Whether the tasks call several functions. If so, the corrected one replaces only the one with its name.
        self._is_mixed = False
        self._caller = self._new_caller()
        # An initializer needs workers of its own.
        pool = os.urandom(16).hex() if self._first.spec.settings["initializer"] else None
        self._sender = Sender(self._caller, job.transport, pool, is_executor=self._first.spec.settings["is_pool"])
        self._warnings: dict[str, str] = {}
        self._sender.packer.reduce = self._note_stored

    def _note_stored(self, obj: Any) -> None:
        """Prepare a warning if an object in a call is one of the user's functions as it was submitted."""
        if type(obj) is types.FunctionType and obj in stored_functions and _code.is_own(obj.__module__):
            problem = f"the calls hold a copy of `{obj.__qualname__}`, so the retry runs it as it was submitted"
            self._warnings.setdefault(obj.__qualname__, f"{problem}; to change it, submit the calls again")

    def _find_tasks(self, stored: StoredJob, is_planned: bool) -> dict[int, CurrentCode]:
        """Return the tasks that have not succeeded, each with the spec that holds its call."""
        code = self._first
        if not is_planned:
            return {task: code for task in code.spec.tasks if code.spec.item(task) is not None}
        tasks = {}
        for row in self._job.transport.items(f"{self._job.path}/tasks", _NOT_SUCCEEDED):
            if row["task"] not in code.spec.tasks:
                code = CurrentCode(stored.spec_of(row["task"]))
            if code.spec.item(row["task"]) is not None:
                tasks[row["task"]] = code
        return tasks

    def _new_caller(self) -> Caller:
        """Return a caller like the job's, and move the options that only the client applies into it."""
        caller: Caller = self._job.caller.continuing(self._request["spec"])
        caller.options |= {name: self._request["spec"].get(name) for name in ("secrets", "volumes")}
        if self._job.is_attached:
            caller.use_packages(self._request["spec"].get("packages"))
        caller.use_packages(self._options.pop("packages", None))
        if "inputs" in self._options:
            caller.inputs = listed(self._options.pop("inputs"))
        caller.workdir = self._options.pop("workdir", caller.workdir)
        return caller

    def submit(self) -> PythonJob[Any]:
        """Pack the calls again, and start the new job."""
        if self._sender.workdir_place and self._caller.inputs and not self._caller.workdir:
            raise TypeError("the job has a working directory, so pass `workdir` together with `inputs`")
        if not (self._caller.inputs or self._caller.workdir):
            self._keep_shared_inputs()
        if initializer := self._first.spec.settings["initializer"]:
            envelope, _snapshot = initializer
            self._sender.packer.pack_initializer(self._first.load(envelope))
        items = self._pack_all()
        self._warn_of_old_code()
        name = self._request["spec"]["name"] if self._corrected is None else name_of(self._corrected)
        handle = PythonJob[Any](self._job.transport, self._sender.post(self._send, name, items))
        self._hand_over(python_core_of(handle))
        return handle

    def _warn_of_old_code(self) -> None:
        """Warn wherever the packed calls lack the user's latest edits."""
        for code in {self._first, *self._tasks.values()}:
            for function in code.shared_functions:
                self._note_stored(function)
        for module in _imports.epoch.sources(self._sender.imported, only_edited=True):
            # `%autoreload` applies edits to functions without an import.
            if not any(map(callable, _imports.epoch.imports[module].changes().values())):
                warn(f"the retry lacks your edits to `{module}` since its import; use `importlib.reload` first")
        for message in self._warnings.values():
            warn(message)

    def _hand_over(self, job: PythonCore) -> None:
        """Give the new job what this process knows about the old one, and what the retry has changed."""
        self._job.hand_over(job)
        job.progress = self._job.progress
        job.caller = self._caller
        if self._caller.workdir != self._job.caller.workdir:
            self._sender.set_destination(job)
        job.imported = self._job.imported | self._sender.imported
        job.classes = self._job.classes | self._sender.tracker.classes
        if job.output:
            job.output.rerun = set(self._tasks)

    def _send(self, spec: dict[str, Any]) -> Any:
        """Ask the hub for a retry whose calls are those of `spec`. The request lists changes, and None unsets."""
        body = _options.place({"failed_only": True, "limits": {"idle_timeout": None}}, self._options)
        # In this request, options such as `time_limit` are at the top, and `spec` has only the new calls.
        body |= body.pop("spec", {})
        body["spec"] = {"packages": None, "wheels": None} | spec
        if self._sender.env:
            body["spec"]["env"] = self._sender.env
        body["after"] = with_argument_jobs(body.get("after", self._request.get("after", ())), spec)
        return self._job.transport.json("POST", f"{self._job.path}/retry", body=body)

    def _pack_all(self) -> list[Item]:
        """Return an item for each of the job's tasks: its call with the current code, or None if it has succeeded."""
        map_function = self._pack_map_function()
        if map_function is None and self._corrected is not None:
            self._check_names()
        items: list[Item] = [None] * self._count
        for task, code in self._tasks.items():
            item = code.spec.item(task)
            if map_function is None:
                call = replace_function(code.load_call(item), self._replace)
            else:
                args = item if type(item) is tuple else code.load_call(item).args
                call = Call(map_function, args, {})
            items[task] = self._pack(task, call, code.spec, item)
        return items

    def _pack_map_function(self) -> Any:
        """If all calls belong to one map, copy its function only once, and return it."""
        codes = set(self._tasks.values())
        if len(codes) != 1:
            return None
        (code,) = codes
        if not code.spec.settings["head"]:
            return None
        call_without_arguments = code.load_call(())
        function = replace_function(call_without_arguments, self._replace).function
        self._sender.packer.pack_head(function)
        return function

    def _pack(self, task: int, call: Call, spec: StoredSpec, item: Any) -> Item:
        """Pack a call again. Its own input files are read again if possible, and otherwise taken from the old job."""
        files = []
        stored = list(spec.own_files(item))
        # An input from outside the current folder has lost its original path, so it cannot be read again.
        is_read_again = self._sender.inputs.selectors and all(os.path.isfile(path) for path, *_ in stored)
        if not is_read_again:
            for path, mode, parts in stored:
                contents = list(parts)
                self._check_unchanged(path, _blobs.digest_of(*contents))
                files.append((path, mode, [self._sender.packer.spool.add(part) for part in contents]))
        as_given = None
        if is_joblib_batch(call.function):
            _function, args, kwargs = call.function.items[0]
            as_given = (args, kwargs)
        return self._sender.packer.pack(*call, f"call {task}", as_given, files)

    def _check_names(self) -> None:
        """Find out whether the calls have several functions. If so, one must have the name of the corrected one."""
        names: set[str] = set()

        def note(function: Any) -> Any:
            names.add(name_of(function))
            return function

        for task, code in self._tasks.items():
            replace_function(code.load_call(code.spec.item(task)), note)
        self._is_mixed = len(names) > 1
        if self._is_mixed and name_of(self._corrected) not in names:
            detail = f"the calls that failed have several functions: {', '.join(sorted(names)):.200}"
            fix = "give the corrected function the name of the one that it replaces"
            raise InvalidRequestError(detail, "invalid_request", [fix])

    def _replace(self, function: Any) -> Any:
        """Return what to call in place of a stored function: the corrected one, or the one that now has its name."""
        if self._corrected is not None and (not self._is_mixed or name_of(function) == name_of(self._corrected)):
            return self._corrected
        # A wrapper such as numba's has the name of its function, but is pickled as a copy.
        is_function = type(function) is types.FunctionType or "__qualname__" in getattr(function, "__dict__", ())
        if not is_function or _code.is_global(function):
            return function
        current = find(function.__module__, function.__qualname__)
        if current is not None:
            return current
        problem = f"`{function.__qualname__}` cannot be looked up by name, so the retry runs it as it was submitted"
        self._warnings[function.__qualname__] = f"{problem}; pass the current function to `retry`"
        return function

    def _keep_shared_inputs(self) -> None:
        for entry in self._sender.inputs.keep(self._job.transport, self._request["spec"]):
            self._check_unchanged(entry["path"], entry.get("digest"))

    def _check_unchanged(self, path: str, digest: str | None) -> None:
        """Prepare a warning about the first local file that differs from an input which the retry keeps."""
        if "inputs" not in self._warnings and os.path.isfile(path) and _blobs.digest_of_file(Path(path)) != digest:
            problem = f"`{path}` differs from the job's input of that name, which the retry keeps"
            option = "workdir" if self._sender.workdir_place else "inputs"
            self._warnings["inputs"] = f"{problem}; to send the current files, pass `{option}` to `retry`"
