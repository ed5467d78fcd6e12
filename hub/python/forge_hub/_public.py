"""The names that `forge_hub` exports."""

from ._client import Client
from ._local import LocalClient, local
from ._runner import Runner
from .errors import (
    AuthenticationError,
    CallError,
    ConflictError,
    ForgeError,
    ForgeWarning,
    InvalidRequestError,
    JobCancelledError,
    JobError,
    JobFailedError,
    JobRecalledError,
    NotFoundError,
    UnavailableError,
    UnpicklableError,
    WorkerError,
)
from .executors._executor import Executor
from .executors._pool import AsyncResult, Pool
from .functions._pickling import Ref
from .functions._values import PythonJob
from .jobs._filters import JobFilters
from .jobs._group import Group
from .jobs._job import Job
from .jobs._options import CallOptions, JobOptions, TaskOptions
from .jobs._run import CommandJob
from .jobs._tasks import Task, TaskJob, TaskTable
from .kinds._methods import Kinds
from .kinds._results import Estimate, Histogram, Losses, Video

__all__ = [
    "AsyncResult",
    "AuthenticationError",
    "CallError",
    "CallOptions",
    "Client",
    "CommandJob",
    "ConflictError",
    "Estimate",
    "Executor",
    "ForgeError",
    "ForgeWarning",
    "Group",
    "Histogram",
    "InvalidRequestError",
    "Job",
    "JobCancelledError",
    "JobError",
    "JobFailedError",
    "JobFilters",
    "JobOptions",
    "JobRecalledError",
    "Kinds",
    "LocalClient",
    "Losses",
    "NotFoundError",
    "Pool",
    "PythonJob",
    "Ref",
    "Runner",
    "Task",
    "TaskJob",
    "TaskOptions",
    "TaskTable",
    "UnavailableError",
    "UnpicklableError",
    "Video",
    "WorkerError",
    "local",
]
