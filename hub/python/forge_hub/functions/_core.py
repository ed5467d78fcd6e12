"""What this process knows about a job of Python calls, behind its `PythonJob`.

A job is *attached* if this process has looked it up, as `Client.job` does, instead of submitting it.
"""

from __future__ import annotations

import weakref
from collections.abc import Mapping
from typing import Any, cast

from ..errors import AuthenticationError, warn
from ..files._destination import OutputDestination
from ..jobs._job import Job, core_of
from ..jobs._output import Output
from ..jobs._tasks import TaskCore
from ..transport._transport import Transport

#: The label of a job whose result is the value of its only call, and not a list.
SINGLE_CALL_LABEL = {"python-result": "value"}
#: The job that raised each error, for `Client.job`.
error_origins: weakref.WeakKeyDictionary[BaseException, PythonCore] = weakref.WeakKeyDictionary()


class PythonCore(TaskCore):
    """How a job was submitted, whether its pickles are trusted, and where its output goes."""

    def __init__(self, transport: Transport, status: Mapping[str, Any]) -> None:
        super().__init__(transport, status)
        #: Whether the job's result is the value of its only call, and not a list.
        self.is_single = SINGLE_CALL_LABEL.items() <= status["labels"].items()
        #: The total number of calls. None until it is known, as for an open job.
        self.known_count: int | None = None
        #: The number of the next call to be added, unless another client has added some.
        self.next_task: int = status["progress"]["total"]
        #: Whether this process has submitted the job, or has been told to trust its owner.
        self.is_trusted = False
        self.is_attached = True
        #: The ID and the name of the user whose code the job runs. A retry keeps those of the original job.
        self.author = (status.get("owner_id"), status.get("owner"))
        self.serves_executor = False
        self.has_read_all_outcomes = False
        #: Whether the calls run in the user's folder itself, and not in a sandbox with copies of files.
        self.is_in_place = False
        self._warned_topics: set[str] = set()
        #: Shows what the calls print. None if that is not to be shown.
        self.output: Output | None = Output(self.transport, self.id, is_numbered=not self.is_single)
        #: Where the calls' output files are saved on this machine.
        self.destination: OutputDestination | None = None
        #: The `Caller` that adds or retries calls. For an attached job, it has none of the job's options.
        self.caller: Any = None
        #: The names of the modules that the calls need, and so may their values.
        self.imported: set[str] = set()
        #: The user's classes whose instances the values may hold.
        self.classes: weakref.WeakSet[type] = weakref.WeakSet()
        self.returns_exceptions = False

    def mark_submitted(self, call_count: int | None, shows_output: bool, serves_executor: bool) -> None:
        """Record that this process has submitted the job. `call_count` is None for an open job."""
        self.is_trusted = True
        self.is_attached = False
        self.known_count = call_count
        self.serves_executor = serves_executor
        is_numbered = not (self.is_single or serves_executor)
        self.output = Output(self.transport, self.id, is_numbered) if shows_output else None

    def has_unsaved_files(self) -> bool:
        return super().has_unsaved_files() or (self.destination is not None and not self.destination.is_finished)

    def warn_once(self, topic: str, message: str) -> None:
        if topic not in self._warned_topics:
            self._warned_topics.add(topic)
            warn(message)

    def copy_local_state_to(self, job: PythonCore) -> None:
        """Copy the state that the hub does not store to `job`, which is another handle of this job, or its retry."""
        job.is_trusted = self.is_trusted
        job.caller = self.caller
        job.returns_exceptions = self.returns_exceptions
        job.is_attached = self.is_attached
        job.is_in_place = self.is_in_place
        if self.output is None:
            job.output = None
        job.author = self.author
        job.destination = self.destination
        job.workdir = self.workdir
        job.imported = self.imported
        job.classes = self.classes

    def count(self) -> int:
        """Return the number of calls, which is known once no more values can follow."""
        if self.known_count is None:
            self.known_count = int(self.fetch_status()["metadata"].get("items", 0))
        return self.known_count

    def user_id(self) -> str | None:
        link = self.transport.link
        if link.user_id is None:
            link.user_id = self.transport.json("GET", "/v1/users/self")["id"]
        return link.user_id

    def check_trust(self) -> None:
        """Refuse the pickles of another user, whether this process would load them or one of its calls."""
        if self.is_trusted:
            return
        owner_id, owner = self.author
        if owner_id != self.user_id():
            detail = f"job {self.id} belongs to {owner}, and unpickling its values could run any code as you"
            fix = f"if you trust {owner}, use `hub.job({self.id!r}, trust={owner!r})`"
            raise AuthenticationError(detail, "untrusted_owner", [fix])


def python_core_of(job: Job[Any]) -> PythonCore:
    """Like `core_of`, for a job of Python calls."""
    return cast(PythonCore, core_of(job))
