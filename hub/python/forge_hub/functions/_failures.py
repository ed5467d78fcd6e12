"""Builds the exception of a call that has no value, with the hints that lead to a fix.

`item` is a call's number in its job. A call's *record* is what its worker has written: a value, an exception or a
failure. A *row* is the call's entry in the hub's table of tasks.
"""

from __future__ import annotations

import contextlib
import json
import linecache
import pickle
import re
import sys
from collections.abc import Mapping
from importlib.resources import files
from typing import Any

from ..display._screen import plain
from ..errors import CallError, WorkerError, hints
from ..jobs import _lacks
from ..jobs._tasks import withheld_hints
from ..project import _environment
from . import _returned, _unsent
from ._core import PythonCore, error_origins

_WORKER_CAUSES = ("exit", "signal", "out_of_memory", "unpickling")
_FRAME_WITHOUT_SOURCE = re.compile(r'^  File "(.+)", line (\d+), in .+\n(?!    )', re.MULTILINE)
_MISSING_MODULE = re.compile(r"^ModuleNotFoundError: No module named '(\w+)'", re.MULTILINE)
_LIBRARY_FRAME = r'  File "(?:[^"\n]*/(?:lib/python3[.\d]*t?|site-packages)/|<frozen ).*\n(?:    .*\n)*'
#: Frames within libraries, up to the last one, which has raised the exception or called the user's code.
_LIBRARY_FRAMES = re.compile(rf"^(?:{_LIBRARY_FRAME}){{2,}}(?={_LIBRARY_FRAME})", re.MULTILINE)
#: The hub's remedies by cause of failure. They are bundled because a call's record, unlike a task, includes none.
_REMEDIES = json.loads(files("forge_hub.functions").joinpath("_remedies.json").read_bytes())
#: Hints for code that works in the caller's process but not on a worker, keyed by a pattern of the exception.
_EXCEPTION_FIXES = {
    "^NameError": 'a call gets only the globals that its code names; send others with `hub.options(send="NAME")`',
    "^ValueError: .*read-only": "shared and memory-mapped arrays are read-only; use `.copy()` in the function",
}
_SANDBOX_FIXES = {
    "^FileNotFoundError": 'send files with `hub.options(inputs=...)`, or your folder with `workdir="."`',
    "Permission denied|Too many levels of symbolic links": (
        'a file that was not sent cannot be opened; send it with `hub.options(inputs=...)`, or use `workdir="."`'
    ),
    "CalledProcessError: ": 'a program cannot open files that were not sent; see `inputs=...` and `workdir="."`',
    "^OSError: .*Read-only file system": "the project and inputs are read-only; use `hub.options(outputs=...)`",
}


class PlainUnpickler(pickle.Unpickler):
    """Loads strings, bytes and tuples, and runs no code."""

    def find_class(self, module: str, name: str) -> Any:
        raise pickle.UnpicklingError(f"unexpected reference to {module}.{name}")


def raised(
    job: PythonCore, item: int, type_name: str, message: str, traceback: str, pickled: bytes | None
) -> BaseException:
    """Return a call's `pickled` exception with a `CallError` as its cause, or only the `CallError` if that fails."""
    traceback = _FRAME_WITHOUT_SOURCE.sub(_add_source, traceback)
    shortened = _LIBRARY_FRAMES.sub(_count_frames, traceback)
    error = call_error(job, item, "exception", f"raised {type_name}: {message}\n\n{shortened}".rstrip())
    error.type_name = type_name
    error.message = message
    error.traceback = traceback
    error.fixes += _fixes_for(job, f"{type_name}: {message}\n{traceback}")
    # Never load an exception of a verified job, since no second machine has checked it. Format 2 stores them.
    if pickled is None or "verification" in job.status:
        return error
    with contextlib.suppress(Exception):
        original = _returned.load(job, pickled)
        # Re-raise a remote `SystemExit` or `KeyboardInterrupt` only where the job stands in for a process pool.
        if isinstance(original, BaseException if job.serves_executor else Exception):
            return _chained(original, error)
    return error


def _fixes_for(job: PythonCore, traceback: str) -> list[str]:
    """Return the hints for all exceptions in a traceback, since libraries often wrap the one that matters."""
    if _unsent.PROBLEM in traceback:
        return []
    exceptions = "\n".join(line for line in traceback.splitlines() if not line.startswith(" "))
    fixes = [fix for pattern, fix in _EXCEPTION_FIXES.items() if re.search(pattern, exceptions, re.MULTILINE)]
    fixes += map(_environment.fix_for_missing, _MISSING_MODULE.findall(exceptions)[-1:])
    if not job.is_in_place:
        fixes += [fix for pattern, fix in _SANDBOX_FIXES.items() if re.search(pattern, exceptions, re.MULTILINE)]
        fixes += _lacks.of_task(exceptions, job.status)
    return fixes


def _chained(original: BaseException, cause: CallError) -> BaseException:
    """Give a call's own exception its cause, and the hints as notes, which Python prints last since 3.11."""
    notes = [*vars(original).get("__notes__", ()), *(plain(f"hint: {fix}") for fix in cause.fixes)]
    # A frozen dataclass refuses plain assignment.
    BaseException.__setattr__(original, "__cause__", cause)
    BaseException.__setattr__(original, "__notes__", notes)
    vars(cause)["_has_passed_on_hints"] = sys.version_info >= (3, 11)
    return original


def _count_frames(frames: re.Match[str]) -> str:
    count = sum(line.startswith("  File") for line in frames[0].splitlines())
    return f"  [{count} frames in libraries]\n"


def error_from_row(job: PythonCore, row: Mapping[str, Any]) -> BaseException:
    """Return the error of a call that has no record. In a verified job, no failed call has one."""
    if row["cause"] == "exception":
        type_name, _, message = row["detail"].removeprefix("raised ").partition(": ")
        error = raised(job, row["task"], type_name, message, traceback="", pickled=None)
    else:
        error = call_error(job, row["task"], row["cause"], f"failed: {row['detail']}", row)
    if isinstance(error, CallError):
        error.fixes += withheld_hints(job.id, row)
    return error


def call_error(job: PythonCore, item: int, cause: str, problem: str, row: Mapping[str, Any] | None = None) -> CallError:
    """Return the error "call N of job J `problem`", whose code is `cause`. The most specific hints come last."""
    fixes = [_next_steps(job.id, item)]
    is_map = not (job.is_single or job.serves_executor)
    if is_map and job.known_count != 1:
        fixes.append(f'`hub.job("{job.id}").result(return_exceptions=True)` has the values of the other calls')
    subject = "the call" if job.is_single else f"call {item}"
    error_class = WorkerError if cause in _WORKER_CAUSES else CallError
    error = error_class(f"{subject} of job {job.id} {problem}", cause, fixes, job.id)
    error.item = item
    error.fixes += hints(row or _REMEDIES.get(cause, {}))
    error_origins[error] = job  # For `Client.job(error)`.
    return error


def _add_source(frame: re.Match[str]) -> str:
    """Add the line of a script or a notebook's cell to a frame of a traceback. The worker has only its bytecode."""
    line = linecache.getline(frame[1], int(frame[2])).strip()
    return f"{frame[0]}    {line}\n" if line else frame[0]


def _next_steps(job_id: str, item: int) -> str:
    job = f'hub.job("{job_id}")'
    return (
        f"debug the call locally with `{job}.reproduce({item})`, or rerun all failed calls with `{job}.retry(function)`"
    )
