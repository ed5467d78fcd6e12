"""Builds the exception of a call that has no value, with the hints that lead to a fix."""

from __future__ import annotations

import contextlib
import json
import linecache
import pickle
import re
from collections.abc import Mapping
from importlib.resources import files
from typing import Any

from ..errors import CallError, WorkerError, hints
from ..jobs import _lacks
from ..jobs._tasks import withheld_hints
from ..project import _environment
from . import _returned
from ._core import PythonCore, error_origins

_WORKER_CAUSES = ("exit", "signal", "out_of_memory", "unpickling")
_FRAME_WITHOUT_SOURCE = re.compile(r'^  File "(.+)", line (\d+), in .+\n(?!    )', re.MULTILINE)
#: Libraries often wrap this error in one of their own, so it may be anywhere in a traceback.
_MISSING_MODULE = re.compile(r"^ModuleNotFoundError: No module named '(\w+)'", re.MULTILINE)
#: The hub's remedies by cause of failure. They are bundled because a call's record, unlike a task, includes none.
_REMEDIES = json.loads(files("forge_hub.functions").joinpath("_remedies.json").read_bytes())
#: Hints for code that works in the caller's process but not on a worker, keyed by a pattern of the exception.
_EXCEPTION_FIXES = {
    "^FileNotFoundError": 'send files with `hub.options(inputs=...)`, or your folder with `workdir="."`',
    "Permission denied|Too many levels of symbolic links": (
        "a file that was not sent, such as a large or Git-ignored one, cannot be opened; "
        'send it with `hub.options(inputs=...)`, or your whole folder with `workdir="."`'
    ),
    "CalledProcessError: ": 'a program cannot open files that were not sent; see `inputs=...` and `workdir="."`',
    "^NameError": 'a call gets only the globals that its code names; send others with `hub.options(send="NAME")`',
    "^OSError: .*Read-only file system": "the project and inputs are read-only; use `hub.options(outputs=...)`",
    "^ValueError: .*read-only": "shared and memory-mapped arrays are read-only; use `.copy()` in the function",
}


class PlainUnpickler(pickle.Unpickler):
    """Loads strings, bytes and tuples, and runs no code."""

    def find_class(self, module: str, name: str) -> Any:
        raise pickle.UnpicklingError(f"unexpected reference to {module}.{name}")


def raised(
    job: PythonCore, item: int, type_name: str, message: str, traceback: str, pickled: bytes | None
) -> BaseException:
    traceback = _FRAME_WITHOUT_SOURCE.sub(_add_source, traceback)
    error = call_error(job, item, "exception", f"raised {type_name}: {message}\n\n{traceback}".rstrip())
    error.type_name = type_name
    error.message = message
    error.traceback = traceback
    error.fixes[:0] = [fix for text, fix in _EXCEPTION_FIXES.items() if re.search(text, f"{type_name}: {message}")]
    error.fixes[:0] = map(_environment.fix_for_missing, _MISSING_MODULE.findall(traceback)[-1:])
    if not job.is_in_place:
        error.fixes[:0] = _lacks.of_task(f"{type_name}: {message}", job.status)
    if "verification" in job.status:
        # A job that release 0.2 has verified has such pickles, each of which is only one machine's word.
        return error
    with contextlib.suppress(Exception):
        # Re-raise a remote `SystemExit` or `KeyboardInterrupt` only where the job stands in for a process pool.
        passed_on = BaseException if job.is_pool else Exception
        if pickled is not None and isinstance(original := _returned.load(job, pickled), passed_on):
            # A frozen dataclass refuses plain assignment.
            BaseException.__setattr__(original, "__cause__", error)
            notes = [*vars(original).get("__notes__", ()), _next_steps(job.id, item)]
            if isinstance(original, NameError):
                notes.insert(-1, _EXCEPTION_FIXES["^NameError"])
            BaseException.__setattr__(original, "__notes__", notes)
            return original
    return error


def of_row(job: PythonCore, row: Mapping[str, Any]) -> BaseException:
    """Return the error of a call that has no record. In a verified job, no failed call has one."""
    if row["cause"] == "exception":
        type_name, _, message = row["detail"].removeprefix("raised ").partition(": ")
        error = raised(job, row["task"], type_name, message, traceback="", pickled=None)
    else:
        error = call_error(job, row["task"], row["cause"], f"failed: {row['detail']}", row)
    if isinstance(error, CallError):
        error.fixes += withheld_hints(job.id, row)
    return error


def call_error(job: PythonCore, item: int, cause: str, what: str, row: Mapping[str, Any] | None = None) -> CallError:
    fixes = hints(row or _REMEDIES.get(cause, {}))
    if not (job.is_single or job.is_pool) and job.known_count != 1:
        fixes.append(f'`hub.job("{job.id}").result(return_exceptions=True)` has the values of the other calls')
    subject = "the call" if job.is_single else f"call {item}"
    kind = WorkerError if cause in _WORKER_CAUSES else CallError
    error = kind(f"{subject} of job {job.id} {what}", cause, fixes, job.id)
    error.item = item
    error.fixes.append(_next_steps(job.id, item))
    error_origins[error] = job
    return error


def _add_source(frame: re.Match[str]) -> str:
    """Add the line of a script or a notebook's cell to a frame of a traceback. The worker has only its bytecode."""
    line = linecache.getline(frame[1], int(frame[2])).strip()
    return f"{frame[0]}    {line}\n" if line else frame[0]


def _next_steps(job_id: str, item: int) -> str:
    job = f'hub.job("{job_id}")'
    return f"`{job}.reproduce({item})` saves the call to debug, and `{job}.retry(function)` reruns all that failed"
