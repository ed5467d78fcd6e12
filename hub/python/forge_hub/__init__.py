"""Run Python functions, programs and numerical jobs on this machine or on a cluster.

>>> import forge_hub
>>> with forge_hub.local() as hub:  # or forge_hub.Client()
...     hub.map(abs, [-1, -2])
[1, 2]
"""

from ._client import Client
from ._job import Job
from ._local import LocalClient, local
from ._options import JobOptions, TaskOptions
from ._results import Estimate, Histogram, Losses, Video
from ._tasks import Task, TaskJob, TaskTable
from .errors import (
    AuthenticationError,
    ConflictError,
    ForgeError,
    ForgeWarning,
    InvalidRequestError,
    JobCancelledError,
    JobError,
    JobFailedError,
    NotFoundError,
    UnavailableError,
)

__all__ = [
    "AuthenticationError",
    "Client",
    "ConflictError",
    "Estimate",
    "ForgeError",
    "ForgeWarning",
    "Histogram",
    "InvalidRequestError",
    "Job",
    "JobCancelledError",
    "JobError",
    "JobFailedError",
    "JobOptions",
    "LocalClient",
    "Losses",
    "NotFoundError",
    "Task",
    "TaskJob",
    "TaskOptions",
    "TaskTable",
    "UnavailableError",
    "Video",
    "local",
]
