"""Submits the calls that did not succeed again, with the code and the variables that this process has now.

The calls are loaded here and packed like new ones. They keep their numbers, and the hub keeps the others' results.

A *spec* holds calls that were submitted together: a job has its original spec, and one more for each later addition.
A `CurrentCode` loads the calls of one spec. An *item* is a packed call: a tuple of scalar arguments, or a pickle.
A *stored* function has been rebuilt from the old job's pickles, and so lacks the user's edits.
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
from ..state import _code, _imports, _user_code
from ._current import UNDEFINED, CurrentCode, find, is_joblib_batch, replace_function, stored_functions
from ._stored import Call, StoredJob, StoredSpec

#: joblib raises an exception before its job has been stopped, so an open job gets this long to end.
CLOSING_SECONDS = 1.0

_OPTIONS = _options.RETRY_OPTIONS | {"inputs", "packages", "workdir"}
_NOT_SUCCEEDED = {"state": "failed,cancelled,queued,running"}


def retry(job: PythonJob[Any], function: Callable[..., Any] | None, options: Mapping[str, Any]) -> Any:
    """Implement `PythonJob.retry`. Return the new job, or None if the hub should repeat the calls as they were."""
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
        self._old_job = job
        self._request = status["request"]
        self._corrected = corrected
        self._options = options
        self._original = CurrentCode(StoredSpec(stored, self._request["spec"], first_task=0))
        # The hub counts no tasks if the job ended before it was planned.
        planned_count = status["progress"]["total"]
        self._task_count = planned_count or len(self._original.spec.tasks)
        self.has_additions = self._task_count > len(self._original.spec.tasks)
        #: The tasks that run again, in ascending order.
        self._code_by_task = self._find_tasks(stored, is_planned=planned_count > 0)
        #: If the tasks call several functions, `corrected` replaces only the function that has the same name.
        self._has_several_functions = False
        self._caller = self._new_caller()
        settings = self._original.spec.settings
        # A unique key gives an initializer workers that no other job uses.
        pool_key = os.urandom(16).hex() if settings["initializer"] else None
        self._sender = Sender(self._caller, job.transport, pool_key, is_executor=settings["is_pool"])
        #: The warnings to show once the calls are packed, by function name or topic.
        self._warnings: dict[str, str] = {}
        # The packer calls this hook for the objects that it pickles.
        self._sender.packer.reduce = self._note_if_stored

    def _note_if_stored(self, obj: Any) -> None:
        """Prepare a warning if an object in a call is one of the user's functions as it was submitted."""
        if type(obj) is types.FunctionType and obj in stored_functions and _user_code.is_user_module(obj.__module__):
            problem = (
                f"the calls contain a copy of `{obj.__qualname__}`, so the retry runs the version that was submitted"
            )
            self._warnings.setdefault(obj.__qualname__, f"{problem}; to change it, submit the calls again")

    def _find_tasks(self, stored: StoredJob, is_planned: bool) -> dict[int, CurrentCode]:
        """Return the tasks that have not succeeded, each with the loader of the spec that holds its call.

        A job that is not planned has no tasks on the hub. An item is None if it succeeded before an earlier retry.
        """
        code = self._original
        if not is_planned:
            return {task: code for task in code.spec.tasks if code.spec.item(task) is not None}
        tasks = {}
        for row in self._old_job.transport.items(f"{self._old_job.path}/tasks", _NOT_SUCCEEDED):
            if row["task"] not in code.spec.tasks:
                code = CurrentCode(stored.spec_of(row["task"]))
            if code.spec.item(row["task"]) is not None:
                tasks[row["task"]] = code
        return tasks

    def _new_caller(self) -> Caller:
        """Return a caller like the job's, and move the options that only the client applies into it."""
        spec = self._request["spec"]
        caller: Caller = self._old_job.caller.for_existing_job(spec)
        caller.options |= {name: spec.get(name) for name in ("secrets", "volumes")}
        if self._old_job.is_attached:
            # The job was not submitted through this caller, so only the spec says which packages it had.
            caller.use_packages(spec.get("packages"))
        caller.use_packages(self._options.pop("packages", None))
        if "inputs" in self._options:
            caller.inputs = listed(self._options.pop("inputs"))
        caller.workdir = self._options.pop("workdir", caller.workdir)
        return caller

    def submit(self) -> PythonJob[Any]:
        """Pack the calls again, and start the new job."""
        if self._sender.remote_workdir and self._caller.inputs and not self._caller.workdir:
            raise TypeError("the job was submitted with a `workdir`; to change its `inputs`, pass both to `retry`")
        if not (self._caller.inputs or self._caller.workdir):
            self._reuse_shared_inputs()
        if initializer := self._original.spec.settings["initializer"]:
            envelope, _snapshot = initializer
            self._sender.packer.pack_initializer(self._original.load(envelope))
        items = self._pack_all()
        self._warn_of_old_code()
        name = self._request["spec"]["name"] if self._corrected is None else name_of(self._corrected)
        handle = PythonJob[Any](self._old_job.transport, self._sender.post(self._send, name, items))
        self._copy_local_state_to(python_core_of(handle))
        return handle

    def _warn_of_old_code(self) -> None:
        """Warn wherever the packed calls lack the user's latest edits."""
        for code in {self._original, *self._code_by_task.values()}:
            for function in code.shared_functions:
                self._note_if_stored(function)
        edited_modules = _imports.epoch.sources(self._sender.imported, only_edited=True)
        for module in edited_modules:
            # If functions have changed since the import, assume that `%autoreload` has applied the edits.
            changed_variables = _imports.epoch.imports[module].changes()
            if not any(map(callable, changed_variables.values())):
                problem = f"the retry does not include the edits that you made to `{module}` after importing it"
                warn(f"{problem}; use `importlib.reload` first")
        for message in self._warnings.values():
            warn(message)

    def _copy_local_state_to(self, job: PythonCore) -> None:
        """Give the new job what this process knows about the old job, and what the retry has changed."""
        self._old_job.copy_local_state_to(job)
        job.progress = self._old_job.progress
        job.caller = self._caller
        if self._caller.workdir != self._old_job.caller.workdir:
            self._sender.set_destination(job)
        job.imported = self._old_job.imported | self._sender.imported
        job.classes = self._old_job.classes | self._sender.tracker.classes
        if job.output:
            job.output.rerun = set(self._code_by_task)

    def _send(self, spec: dict[str, Any]) -> Any:
        """Ask the hub for a retry whose calls are those of `spec`. The request lists changes, and None unsets."""
        body = _options.place({"failed_only": True, "limits": {"idle_timeout": None}}, self._options)
        # In this request, options such as `time_limit` are at the top, and `spec` has only the new calls.
        body |= body.pop("spec", {})
        body["spec"] = {"packages": None, "wheels": None} | spec
        if self._sender.env:
            body["spec"]["env"] = self._sender.env
        body["after"] = with_argument_jobs(body.get("after", self._request.get("after", ())), spec)
        return self._old_job.transport.json("POST", f"{self._old_job.path}/retry", body=body)

    def _pack_all(self) -> list[Item]:
        """Return an item for each of the job's tasks: its call with the current code, or None if it has succeeded."""
        map_function = self._pack_map_function()
        if map_function is None and self._corrected is not None:
            self._check_corrected_name()
        items: list[Item] = [None] * self._task_count
        for task, code in self._code_by_task.items():
            item = code.spec.item(task)
            if map_function is None:
                call = replace_function(code.load_call(item), self._replace)
            else:
                args = item if type(item) is tuple else code.load_call(item).args
                call = Call(map_function, args, {})
            items[task] = self._pack(task, call, code.spec, item)
        return items

    def _pack_map_function(self) -> Any:
        """If all calls belong to one map, pack its current function once, and return it. Otherwise return None."""
        codes = set(self._code_by_task.values())
        if len(codes) != 1:
            return None
        (code,) = codes
        # The head is the pickled function that all calls of a map share.
        if not code.spec.settings["head"]:
            return None
        call_without_arguments = code.load_call(())
        function = replace_function(call_without_arguments, self._replace).function
        self._sender.packer.pack_map_function(function)
        return function

    def _pack(self, task: int, call: Call, spec: StoredSpec, item: Any) -> Item:
        """Pack a call again. Its own input files are read again if possible, and otherwise taken from the old job."""
        kept_files = []
        old_files = list(spec.per_call_files(item))
        # Selectors are the functions in `inputs` that choose each call's files. A file from outside the current folder
        # has lost its original path, so it cannot be read again.
        is_read_again = self._sender.inputs.selectors and all(os.path.isfile(path) for path, *_ in old_files)
        if not is_read_again:
            for path, mode, parts in old_files:
                contents = list(parts)
                self._note_if_changed(path, _blobs.digest_of(*contents))
                kept_files.append((path, mode, [self._sender.packer.spool.add(part) for part in contents]))
        # The packer needs the user's own arguments, which a joblib batch hides.
        user_arguments = None
        if is_joblib_batch(call.function):
            _function, args, kwargs = call.function.items[0]
            user_arguments = (args, kwargs)
        return self._sender.packer.pack(*call, f"call {task}", user_arguments, kept_files)

    def _check_corrected_name(self) -> None:
        """Note whether the calls use several functions. If so, raise unless one is named like `corrected`."""
        names: set[str] = set()

        def note(function: Any) -> Any:
            names.add(name_of(function))
            return function

        # `replace_function` serves only to reach the user's function inside any wrappers.
        for task, code in self._code_by_task.items():
            replace_function(code.load_call(code.spec.item(task)), note)
        self._has_several_functions = len(names) > 1
        if self._has_several_functions and name_of(self._corrected) not in names:
            detail = f"the failed calls use more than one function: {', '.join(sorted(names)):.200}"
            fix = "give the corrected function the name of the one that it replaces"
            raise InvalidRequestError(detail, "invalid_request", [fix])

    def _replace(self, function: Any) -> Any:
        """Return what to call in place of a stored function: `corrected`, or the function that now has its name."""
        if self._corrected is not None:
            is_replaced = not self._has_several_functions or name_of(function) == name_of(self._corrected)
            if is_replaced:
                return self._corrected
        # A wrapper such as numba's has the name of its function, but is pickled as a copy.
        is_function = type(function) is types.FunctionType or "__qualname__" in getattr(function, "__dict__", ())
        if not is_function or _code.has_global_name(function):
            # There is no name to look up, or the name already refers to this very function.
            return function
        current = find(function.__module__, function.__qualname__)
        if current is not None:
            return current
        problem = (
            f"`{function.__qualname__}` cannot be looked up by name, so the retry runs the version that was submitted"
        )
        self._warnings[function.__qualname__] = f"{problem}; pass the current function to `retry`"
        return function

    def _reuse_shared_inputs(self) -> None:
        for entry in self._sender.inputs.keep(self._old_job.transport, self._request["spec"]):
            self._note_if_changed(entry["path"], entry.get("digest"))

    def _note_if_changed(self, path: str, digest: str | None) -> None:
        """Prepare a warning about the first local file that differs from an input which the retry keeps."""
        if "inputs" not in self._warnings and os.path.isfile(path) and _blobs.digest_of_file(Path(path)) != digest:
            problem = f"`{path}` differs from the job's input of that name, and the retry uses the job's version"
            option = "workdir" if self._sender.remote_workdir else "inputs"
            self._warnings["inputs"] = f"{problem}; to send the current files, pass `{option}` to `retry`"
