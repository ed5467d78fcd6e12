"""A handle to a job on the hub. Each kind subclasses it to decode its result."""

from __future__ import annotations

import contextlib
import os
import warnings
from collections.abc import Generator, Iterable, Mapping
from pathlib import Path
from typing import TYPE_CHECKING, Any, Generic, TypeVar, cast

from ..display import _display
from ..display._progress import Watch
from ..display._screen import plain
from ..errors import ConflictError, ForgeError, ForgeWarning, JobCancelledError, JobError, JobFailedError, hints, warn
from ..files import _saving
from ..files._destination import WorkdirDestination
from ..transport import _waiting
from ..transport._transport import Transport
from . import _options

if TYPE_CHECKING:
    from typing_extensions import Self

T = TypeVar("T")

_FINISHED = ("succeeded", "failed", "cancelled")


class Job(Generic[T]):
    """A job, which keeps running if this process ends. `Client.job` attaches to it again.

    While the hub is unavailable, its methods wait, until their `timeout` if they have one.

    ``await job`` returns its `result` without blocking the event loop. Cancelling that wait leaves the job running.

    Attributes
    ----------
    id : str
        The job's ID, such as ``j1842``.
    kind : str
    """

    def __init__(self, transport: Transport, status: Mapping[str, Any]) -> None:
        self.id: str = status["id"]
        self.kind: str = status["kind"]
        self._transport = transport.waiting()
        self._path = f"/v1/jobs/{self.id}"
        #: The REST representation that was seen last.
        self._status: dict[str, Any] = dict(status)
        self._result: tuple[T] | None = None
        #: The option `progress`.
        self._progress: bool | None = None
        #: Set if this process has submitted the job with the option `workdir`.
        self._workdir: WorkdirDestination | None = None

    @property
    def url(self) -> str:
        """The job's page in the dashboard."""
        origin = self._transport.dashboard_origin or self._transport.link.url
        return f"{origin}/jobs/{self.id}"

    @property
    def state(self) -> str:
        """The current state, such as ``queued``, ``running``, ``succeeded``, ``failed`` or ``cancelled``."""
        return str((self._status if self._finished() else self.status())["state"])

    def status(self) -> dict[str, Any]:
        """Return the job as the REST API describes it now, with its progress, cost and request."""
        self._status = self._transport.json("GET", self._path)
        return dict(self._status)

    def done(self) -> bool:
        """Return whether the job has succeeded, failed or been cancelled."""
        return self.state in _FINISHED

    def wait(self, timeout: float | None = None, *, progress: bool | None = None) -> Self:
        """Wait until the job has finished, however it ends, and return it. The parameters are those of `result`."""
        with self._watch(timeout, progress) as watch, _waiting.until(watch.deadline):
            self._follow(watch)
            self._save_changes()
        return self

    def result(self, timeout: float | None = None, *, progress: bool | None = None) -> T:
        """Wait for the job and return its result. Ctrl-C stops waiting, and leaves the job running.

        Parameters
        ----------
        timeout : float, optional
            Seconds to wait. By default, there is no limit.
        progress : bool, optional
            Whether to show a progress bar. By default, terminals and notebooks get one after half a second.

        Raises
        ------
        JobFailedError, JobCancelledError
            If the job has no result.
        TimeoutError
            If it has not finished in time. It keeps running.
        """
        if self._result is None:
            with self._watch(timeout, progress) as watch, _waiting.until(watch.deadline):
                self._result = (self._collect(watch),)
        return self._result[0]

    def __await__(self) -> Generator[Any, None, T]:
        # Most programs never need asyncio, which is slow to import.
        from . import _awaiting

        return _awaiting.result(self).__await__()

    def explain(self) -> str:
        """Return why the job is in its current state, and what would help."""
        explanation = self._transport.json("GET", f"{self._path}/explain")
        return "\n".join([explanation["headline"], *(f"hint: {hint}" for hint in hints(explanation))])

    def cancel(self) -> bool:
        """Cancel the job, and return False if it had already succeeded or failed. Finished tasks keep their results."""
        try:
            self._transport.request("POST", f"{self._path}/cancel", body={})
        except ConflictError:
            if not self.done():
                raise
        with self._watch(None, progress=False) as watch:
            self._wait(watch)
        return self.state == "cancelled"

    def update(self, **options: Any) -> None:
        """Change the `name` or `labels` of any job, or an active one's `priority` or limits. See `JobOptions`.

        Labels that are not given stay as they are, and a value of None removes a label.
        `time_limit` can only be raised, and also applies to the tasks that are running.
        """
        body = _options.place({}, options, _options.UPDATE_OPTIONS)
        body |= body.pop("spec", {})
        for name, value in dict(options.get("labels") or {}).items():
            if value is None:
                body["labels"][name] = None
        self._status = self._transport.json("PATCH", self._path, body=body)

    def retry(self, **options: Any) -> Self:
        """Submit a failed or cancelled job again, and return the new job.

        Tasks that succeeded are not run again, but are part of the new job's result.

        Parameters
        ----------
        **options
            What to change: the `TaskOptions` other than `group`, `verify`, `env` and `seed`.
        """
        return self._resubmit(self._retry_request(), options)

    def save(self, folder: str | os.PathLike[str]) -> Path:
        """Wait for the job, download its output files like ``forge job result --save``, and return the folder."""
        with self._watch(None, None) as watch:
            self._follow(watch)
        folder = Path(folder).expanduser()
        self._save(folder)
        if self.state != "succeeded":
            warnings.warn(f"job {self.id} did not succeed, so its output files are incomplete", ForgeWarning, 2)
        return folder

    def delete(self) -> None:
        """Delete a finished job from the hub, with its result and its output files."""
        self._transport.request("DELETE", self._path)

    def __repr__(self) -> str:
        self._refresh()
        name = f" {self._status['name']!r}" if self._status.get("name") else ""
        machines = self._machines_set_aside()
        note = f", set aside {machines}" if machines else ""
        return f"<Job {self.id} {self.kind}{name}: {self._status['state']}{note}>"

    def _repr_html_(self) -> str:
        self._refresh()
        status = self._status
        facts = {
            "Name": status.get("name"),
            "Kind": self.kind,
            "State": _display.badge(status["state"]),
            "Waiting": (status.get("waiting_reason") or {}).get("text"),
            "Result": (status.get("result") or {}).get("summary"),
            "Error": (status.get("error") or {}).get("detail"),
            "Set aside": self._machines_set_aside() or None,
            "Verification": self._describe_verification(),
        }
        return _display.card(_display.link(f"Job {self.id}", self.url), facts)

    def _machines_set_aside(self) -> str:
        return machine_names(self._status.get("set_aside", []))

    def _describe_verification(self) -> str | None:
        if not (verification := self._status.get("verification")):
            return None
        if not (result := self._status["result"]):
            return "Results withheld" if verification["withheld"] else None
        confirmed = result["verification"]["spot_checked"]
        total = self._status["progress"]["total"]
        return f"{confirmed:,} of {total:,} confirmed by another {verification['independence']}"

    def _refresh(self) -> None:
        """Try once to update the status. Displaying a job must not fail or wait for a hub to come back."""
        if "ended_at" not in self._status:
            # A job counts as succeeded once all of its values have been read, which the hub says a moment later.
            known = {"state": self._status["state"]} if self._finished() else {}
            with contextlib.suppress(ForgeError, TimeoutError), _waiting.until(0):
                self._status = self._transport.json("GET", self._path) | known

    def _finished(self) -> bool:
        return self._status["state"] in _FINISHED

    def _watch(self, timeout: float | None, progress: bool | None) -> Watch:
        return Watch(self.id, timeout, self._progress if progress is None else progress)

    def _wait(self, watch: Watch) -> None:
        while not self._finished():
            self._poll(watch, watch.next_wait())

    def _follow(self, watch: Watch) -> None:
        """Wait on the user's behalf. A kind that shows the output of its tasks overrides this."""
        self._wait(watch)

    def _poll(self, watch: Watch, wait: float) -> None:
        status = self._transport.json("GET", self._path, wait=wait)
        # Another thread may have seen the job finish meanwhile.
        if not self._finished():
            self._status = status
        watch.show(self._status)

    def _advance(self, watch: Watch, wait: float) -> bool:
        """Follow the job for up to `wait` seconds, and return whether `result` no longer has to wait for it."""
        if not self._finished():
            self._poll(watch, wait)
        return self._finished()

    def _collect(self, watch: Watch) -> T:
        """Wait for the job and return its result. A kind that reads results while the job runs overrides this."""
        self._wait(watch)
        watch.bar.close()
        self._save_changes()
        if self._status["state"] != "succeeded":
            raise self._error()
        self._warn_of_doubts()
        return self._read()

    def _save_changes(self) -> None:
        if self._workdir:
            self._workdir.save(self._transport, self._path)

    def _warn_of_doubts(self) -> None:
        result = self._status["result"] or {}
        if result.get("recalled_index"):
            reason = "it contains unchecked results from an agent that was later proven wrong"
            warn(f"job {self.id} was recalled: {reason}; run it again with `retry()`")
        if "verification" in self._status and (skipped := result.get("skipped_checks")):
            warn(f"job {self.id} skipped {skipped:,} of its spot checks: no eligible agent")
        if outvoted := self._status.get("verification", {}).get("outvoted"):
            warn(f"job {self.id} discarded the results of {machine_names(outvoted)}, which other machines outvoted")

    def _read(self) -> T:
        """Return the result of the job, which has succeeded. By default, that is its result document."""
        return cast(T, self._transport.json("GET", f"{self._path}/result"))

    def _error(self) -> JobError:
        """Return the exception for the job, which has failed or been cancelled."""
        if self._status["state"] == "cancelled":
            return JobCancelledError(f"job {self.id} was cancelled", "cancelled", job_id=self.id)
        error = self._status["error"]
        return JobFailedError(f"job {self.id} failed: {error['detail']}", error["code"], hints(error), self.id)

    def _save(self, folder: Path) -> None:
        if self.state != "succeeded":
            raise self._error()
        self._warn_of_doubts()
        _saving.save_result(self._transport, self.id, folder)

    def _retry_request(self) -> dict[str, Any]:
        return {}

    def _resubmit(self, request: dict[str, Any], options: Mapping[str, Any]) -> Self:
        body = _options.place(request, options, _options.RETRY_OPTIONS)
        body |= body.pop("spec", {})
        return self._retried(self._transport.json("POST", f"{self._path}/retry", body=body))

    def _retried(self, status: Mapping[str, Any]) -> Self:
        job = type(self)(self._transport, status)
        job._progress = self._progress
        job._workdir = self._workdir
        return job


def machine_names(machines: Iterable[Mapping[str, Any]]) -> str:
    """Return a list such as ``node1 (a7), node2 (a9)``."""
    names = [f"{each['host']} ({each['agent']})" if each.get("host") else each["agent"] for each in machines]
    return plain(", ".join(names))
