"""What this process knows about a job. Users hold a `Job`, and the package works with its core."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from typing import Any

from ..display._progress import Watch
from ..display._screen import plain
from ..errors import (
    ConflictError,
    ForgeError,
    JobCancelledError,
    JobError,
    JobFailedError,
    JobRecalledError,
    hints,
    warn,
)
from ..files._destination import WorkdirDestination
from ..transport._transport import Transport

FINISHED = ("succeeded", "failed", "cancelled")
PARTIAL_HINT = "to get the results as they are, pass `partial=True`"


class JobCore:
    """The last status of a job, and how to wait for its end."""

    def __init__(self, transport: Transport, status: Mapping[str, Any]) -> None:
        self.id: str = status["id"]
        self.transport = transport.waiting()
        self.path = f"/v1/jobs/{self.id}"
        #: The REST representation that was seen last.
        self.status: dict[str, Any] = dict(status)
        #: The option `progress`.
        self.progress: bool | None = None
        #: Set if this process has submitted the job with the option `workdir`.
        self.workdir: WorkdirDestination | None = None
        self._has_checked_discarded = False

    def fetch_status(self) -> dict[str, Any]:
        self.status = dict(self.transport.json("GET", self.path))
        return self.status

    def finished(self) -> bool:
        return self.status["state"] in FINISHED

    def wait(self, watch: Watch) -> None:
        while not self.finished():
            self.poll(watch, watch.next_wait())

    def poll(self, watch: Watch, wait: float) -> None:
        status = self.transport.json("GET", self.path, wait=wait)
        # Another thread may have seen the job finish meanwhile.
        if not self.finished():
            self.status = status
        watch.show(self.status)

    def has_unsaved_files(self) -> bool:
        """Return whether files of this job have yet to arrive in the local folder."""
        return self.workdir is not None and not self.workdir.has_saved(self.path)

    def save_changes(self) -> None:
        if self.workdir:
            self.workdir.save(self.transport, self.path)

    def warn_of_discarded(self) -> None:
        """Name the files that tasks have written and not kept. Only the first call has an effect."""
        if not self._has_checked_discarded:
            self._has_checked_discarded = True
            if discarded := self.transport.json("GET", f"{self.path}/tasks/summary").get("discarded"):
                warn("; ".join([discarded["detail"], *hints(discarded)]))

    def recall_error(self) -> JobRecalledError | None:
        """Return the exception for a job whose last status says that it was recalled."""
        if not (recall := self.status.get("recall")):
            return None
        detail = f"job {self.id} was recalled: {recall['detail']}"
        return JobRecalledError(detail, "recalled", [*hints(recall), PARTIAL_HINT], self.id)

    def shortfall(self) -> ForgeError | None:
        """Return the exception that says why the job's results are not whole, or None if they are."""
        state = self.status["state"]
        if state == "succeeded":
            return self.recall_error()
        description = {"failed": "failed", "cancelled": "was cancelled"}.get(state, f"is {state}")
        detail = f"job {self.id} {description}, so its results are incomplete"
        if state == "cancelled":
            return JobCancelledError(detail, "cancelled", [PARTIAL_HINT], self.id)
        if state == "failed":
            error = self.status["error"]
            return JobFailedError(detail, error["code"], [*hints(error), PARTIAL_HINT], self.id)
        return ConflictError(detail, "not_finished", ["wait for the job with `wait()`", PARTIAL_HINT])

    def check_recall(self, partial: bool) -> None:
        """Raise if the last status says that the job was recalled. With `partial`, only warn."""
        if error := self.recall_error():
            if not partial:
                raise error
            warn(error.detail)

    def warn_of_doubts(self) -> None:
        result = self.status["result"] or {}
        verification = self.status.get("verification")
        if verification and (result.get("skipped_checks") or verification["outvoted"]):
            warn(f"job {self.id}: {plain(verification.get('summary') or 'some checks were skipped or have failed')}")

    def error(self) -> JobError:
        """Return the exception for the job, which has failed or been cancelled."""
        if self.status["state"] == "cancelled":
            return JobCancelledError(f"job {self.id} was cancelled", "cancelled", job_id=self.id)
        error = self.status["error"]
        return JobFailedError(f"job {self.id} failed: {error['detail']}", error["code"], hints(error), self.id)


def machine_names(machines: Iterable[Mapping[str, Any]]) -> str:
    """Return a list such as ``node1 (a7), node2 (a9)``."""
    names = [f"{each['host']} ({each['agent']})" if each.get("host") else each["agent"] for each in machines]
    return plain(", ".join(names))
