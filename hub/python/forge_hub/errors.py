"""The exceptions that the client raises. Each carries the hub's explanation, and can be pickled."""

from __future__ import annotations

import pickle
import sys
import warnings
from collections.abc import Iterable, Mapping
from concurrent.futures.process import BrokenProcessPool
from contextvars import ContextVar
from typing import Any

from .display._screen import plain


class ForgeError(Exception):
    """Base class of all errors.

    Attributes
    ----------
    detail : str
        What went wrong.
    code : str or None
        The hub's error code, such as ``unknown_field``. Branch on this, never on the text.
    fixes : list of str
        What would help.
    problem : dict
        The hub's complete response, if there was one. Its ``errors`` list each invalid field.
    """

    def __init__(self, detail: str, code: str | None = None, fixes: Iterable[str] = ()) -> None:
        super().__init__(detail)
        self.detail = detail
        self.code = code
        self.fixes = list(fixes)
        self.problem: dict[str, Any] = {}

    def __str__(self) -> str:
        # The text may quote an agent or a colleague's program.
        return plain("\n".join([self.detail, *(f"hint: {fix}" for fix in self.fixes)]))


class InvalidRequestError(ForgeError, ValueError):
    """An argument was rejected, or no agent could ever run the job."""


class UnpicklableError(InvalidRequestError, pickle.PicklingError):
    """A function, an argument or a shared value cannot be sent to a worker."""


class AuthenticationError(ForgeError):
    """The API key is missing, invalid or lacks a scope, or the hub's certificate is not trusted."""


class NotFoundError(ForgeError):
    """The job, task, blob or context does not exist, or no longer does."""


class ConflictError(ForgeError):
    """The request does not fit the current state, as when a quota is full or a job has not finished."""


class UnavailableError(ForgeError):
    """No node completed the request, although the client retried.

    Attributes
    ----------
    outcome_unknown : bool
        Whether the request may have been applied nevertheless.
    """

    outcome_unknown = False


class JobError(ForgeError):
    """A job ended without a result, or with one that may be wrong.

    Attributes
    ----------
    job_id : str
        The ID to pass to `Client.job`.
    """

    def __init__(self, detail: str, code: str | None = None, fixes: Iterable[str] = (), job_id: str = "") -> None:
        super().__init__(detail, code, fixes)
        self.job_id = job_id


class JobFailedError(JobError):
    """The job failed. The results of the tasks that succeeded are kept."""


class CallError(JobFailedError):
    """A call of a Python function has no value. If it raised an exception that can be pickled, this is its cause.

    Its `code` is ``exception``, ``unpickling``, or another cause of a failed task, such as ``timeout``.

    Attributes
    ----------
    item : int
        The call's position in its job.
    type_name, message, traceback : str or None
        The exception that the function raised.
    """

    item = 0
    type_name: str | None = None
    message: str | None = None
    traceback: str | None = None
    #: Whether the exception whose cause this is shows the hints, so that they come last.
    _has_passed_on_hints = False

    def __str__(self) -> str:
        return plain(self.detail) if self._has_passed_on_hints else super().__str__()


class WorkerError(CallError, BrokenProcessPool):
    """A call ended its worker, or its value cannot be unpickled. Unlike in a process pool, other calls go on."""


class JobCancelledError(JobError):
    """The job was cancelled."""


class JobRecalledError(JobError):
    """The job's results, or its inputs, came from a machine that was later found to be wrong."""


class ForgeWarning(UserWarning):
    """A problem with the input that was worked around, or a caveat about a result."""


#: In a background thread, the file and the line of the user's code that started it.
warning_origin: ContextVar[tuple[str, int] | None] = ContextVar("warning_origin", default=None)


def calling_line() -> tuple[str, int]:
    """Return the file and the line from which the user has called this package, directly or through joblib."""
    frame = sys._getframe()
    while frame.f_back and str(frame.f_globals.get("__package__")).partition(".")[0] in (__package__, "joblib"):
        frame = frame.f_back
    return frame.f_code.co_filename, frame.f_lineno


def warn(message: str) -> None:
    """Issue a `ForgeWarning` that points at the user's own code."""
    if origin := warning_origin.get():
        warnings.warn_explicit(plain(message), ForgeWarning, *origin)
        return
    level = 1
    frame = sys._getframe()
    while frame.f_back and str(frame.f_globals.get("__package__")).partition(".")[0] in (__package__, "cloudpickle"):
        level, frame = level + 1, frame.f_back
    warnings.warn(plain(message), ForgeWarning, level)


_BY_STATUS: dict[int, type[ForgeError]] = {
    **dict.fromkeys((400, 405, 413, 414, 415, 422), InvalidRequestError),
    **dict.fromkeys((401, 403), AuthenticationError),
    **dict.fromkeys((404, 410), NotFoundError),
    **dict.fromkeys((409, 412), ConflictError),
    **dict.fromkeys((429, 502, 503, 504), UnavailableError),
}
_TRANSIENT_CONFLICTS = ("idempotency_in_flight", "offset_mismatch")


def hints(subject: Mapping[str, Any]) -> list[str]:
    """Return the hub's suggestions for an error, a task or an explanation, in Python's terms."""
    steps = subject.get("suggestions") or ()
    return [step["change"] + (f": `{step['python']}`" if step["python"] else "") for step in steps]


def from_problem(status: int, problem: Mapping[str, Any]) -> ForgeError:
    """Return the exception for an error response with this HTTP status and RFC 9457 body."""
    code = problem.get("code")
    detail = str(problem.get("detail") or problem.get("title") or f"HTTP status {status}")
    others = [field for field in problem.get("errors") or () if field["detail"] not in detail]
    detail = "\n".join([detail, *(f"{field['pointer']}: {field['detail']}" for field in others)])
    kind = UnavailableError if code in _TRANSIENT_CONFLICTS else _BY_STATUS.get(status, ForgeError)
    error = kind(detail, code, hints(problem))
    if code == "recalled":
        error = JobRecalledError(detail, code, error.fixes, problem.get("job", ""))
    error.problem = dict(problem)
    return error
