"""Run Python functions, programs and numerical jobs on this machine or on a cluster.

>>> import forge_hub
>>> with forge_hub.local() as hub:  # or forge_hub.Client()
...     hub.map(abs, [-1, -2])
[1, 2]
"""

from . import _joblib_hook
from ._calls import Caller, CallOptions
from ._client import Client
from ._executor import Executor
from ._filters import JobFilters
from ._group import Group
from ._job import Job
from ._local import LocalClient, local
from ._options import JobOptions, TaskOptions
from ._pickling import Ref
from ._results import Estimate, Histogram, Losses, Video
from ._tasks import Recheck, Task, TaskJob, TaskTable
from ._values import PythonJob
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
    NotFoundError,
    UnavailableError,
    UnpicklableError,
    WorkerError,
)

__all__ = [
    "AuthenticationError",
    "CallError",
    "CallOptions",
    "Caller",
    "Client",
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
    "LocalClient",
    "Losses",
    "NotFoundError",
    "PythonJob",
    "Recheck",
    "Ref",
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

_joblib_hook.install()
