"""A handle to a job on the hub. Each kind subclasses it to decode its result."""

from __future__ import annotations

import contextlib
import json
import os
from collections.abc import Generator, Mapping
from pathlib import Path
from typing import TYPE_CHECKING, Any, Generic, TypeVar, cast

from ..display import _display
from ..display._progress import Watch
from ..errors import ConflictError, ForgeError, hints
from ..files import _saving
from ..transport import _waiting
from ..transport._transport import Transport
from . import _options
from ._core import FINISHED, JobCore, machine_names

if TYPE_CHECKING:
    from typing_extensions import Self

T = TypeVar("T")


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

    _core_class = JobCore

    def __init__(self, transport: Transport, status: Mapping[str, Any]) -> None:
        self.id: str = status["id"]
        self.kind: str = status["kind"]
        self._core = self._core_class(transport, status)
        self._result: tuple[T] | None = None

    @property
    def url(self) -> str:
        """The job's page in the dashboard."""
        origin = self._core.transport.dashboard_origin or self._core.transport.link.url
        return f"{origin}/jobs/{self.id}"

    @property
    def state(self) -> str:
        """The current state, such as ``queued``, ``running``, ``succeeded``, ``failed`` or ``cancelled``."""
        return str((self._core.status if self._core.finished() else self.status())["state"])

    def status(self) -> dict[str, Any]:
        """Return the job as the REST API describes it now, with its progress, cost and request."""
        return dict(self._core.fetch_status())

    def done(self) -> bool:
        """Return whether the job has succeeded, failed or been cancelled."""
        return self.state in FINISHED

    def wait(self, timeout: float | None = None, *, progress: bool | None = None) -> Self:
        """Wait until the job has finished, however it ends, and return it. The parameters are those of `result`."""
        with self._watch(timeout, progress) as watch, _waiting.until(watch.deadline):
            self._follow(watch)
            self._core.save_changes()
        return self

    def result(self, timeout: float | None = None, *, progress: bool | None = None, partial: bool = False) -> T:
        """Wait for the job and return its result. Ctrl-C stops waiting, and leaves the job running.

        Parameters
        ----------
        timeout : float, optional
            Seconds to wait. By default, there is no limit.
        progress : bool, optional
            Whether to show a progress bar. By default, terminals and notebooks get one after half a second.
        partial : bool, optional
            Return a result that has been recalled, or the tasks of a program whose job did not succeed.

        Raises
        ------
        JobFailedError, JobCancelledError
            If the job has no result.
        JobRecalledError
            If its result may be wrong.
        TimeoutError
            If it has not finished in time. It keeps running.
        """
        if self._result is not None:
            self._core.check_recall(partial)
            return self._result[0]
        with self._watch(timeout, progress) as watch, _waiting.until(watch.deadline):
            result = self._collect(watch, partial)
        if self._core.shortfall() is None:
            self._result = (result,)
        return result

    def __await__(self) -> Generator[Any, None, T]:
        # Most programs never need asyncio, which is slow to import.
        from . import _awaiting

        return _awaiting.result(self, self._core, self._advance).__await__()

    def explain(self) -> str:
        """Return why the job is in its current state, and what would help."""
        explanation = self._core.transport.json("GET", f"{self._core.path}/explain")
        return "\n".join([explanation["headline"], *(f"hint: {hint}" for hint in hints(explanation))])

    def cancel(self) -> bool:
        """Cancel the job, and return False if it had already succeeded or failed. Finished tasks keep their results."""
        try:
            self._core.transport.request("POST", f"{self._core.path}/cancel", body={})
        except ConflictError:
            if not self.done():
                raise
        with self._watch(None, progress=False) as watch:
            self._core.wait(watch)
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
        self._core.status = self._core.transport.json("PATCH", self._core.path, body=body)

    def retry(self, **options: Any) -> Self:
        """Submit a failed, cancelled or recalled job again, and return the new job.

        Tasks that succeeded are not run again, but are part of the new job's result.

        Parameters
        ----------
        **options
            What to change: the `TaskOptions` other than `group`, `verify`, `env` and `seed`.
        """
        return self._resubmit(self._retry_request(), options)

    def save(self, folder: str | os.PathLike[str], *, partial: bool = False) -> Path:
        """Wait for the job, download its output files like ``forge job result --save``, and return the folder.

        Parameters
        ----------
        partial : bool, optional
            Save the files that exist, even if the job did not succeed or has been recalled.

        Raises
        ------
        JobFailedError, JobCancelledError, JobRecalledError
            If the files are incomplete or may be wrong. Nothing is saved then.
        """
        self._refresh_if_finished()
        with self._watch(None, None) as watch:
            self._follow(watch)
        if not partial:
            self._check_whole()
        folder = Path(folder).expanduser()
        self._save(folder, partial)
        return folder

    def save_receipt(self, file: str | os.PathLike[str] | None = None) -> Path:
        """Save the signed receipt of a finished job, by default as `ID.receipt.json`, and return its path.

        Anyone can check it with `forge audit receipt`. Raises `ConflictError` if the job has not finished.
        """
        envelope = self._core.transport.json("GET", f"{self._core.path}/receipt")
        path = Path(f"{self.id}.receipt.json" if file is None else file)
        path.write_text(json.dumps(envelope) + "\n")
        return path

    def delete(self) -> None:
        """Delete a finished job from the hub, with its result and its output files."""
        self._core.transport.request("DELETE", self._core.path)

    def __repr__(self) -> str:
        self._refresh()
        name = f" {self._core.status['name']!r}" if self._core.status.get("name") else ""
        machines = self._machines_set_aside()
        note = f", set aside {machines}" if machines else ""
        return f"<Job {self.id} {self.kind}{name}: {self._core.status['state']}{note}>"

    def _repr_html_(self) -> str:
        self._refresh()
        status = self._core.status
        facts = {
            "Name": status.get("name"),
            "Kind": self.kind,
            "State": _display.badge(status["state"]),
            "Waiting": (status.get("waiting_reason") or {}).get("text"),
            "Result": (status.get("result") or {}).get("summary"),
            "Error": (status.get("error") or {}).get("detail"),
            "Set aside": self._machines_set_aside() or None,
            "Verification": status.get("verification", {}).get("summary"),
            "Recalled": status.get("recall", {}).get("detail"),
        }
        return _display.card(_display.link(f"Job {self.id}", self.url), facts)

    def _machines_set_aside(self) -> str:
        return machine_names(self._core.status.get("set_aside", []))

    def _refresh(self) -> None:
        """Try once to update the status. Displaying a job must not fail or wait for a hub to come back."""
        if "ended_at" not in self._core.status:
            # A job counts as succeeded once all of its values have been read, which the hub says a moment later.
            known = {"state": self._core.status["state"]} if self._core.finished() else {}
            with contextlib.suppress(ForgeError, TimeoutError), _waiting.without_retries():
                self._core.status = self._core.transport.json("GET", self._core.path) | known

    def _refresh_if_finished(self) -> None:
        """Fetch the status of a job that needs no waiting, because it may have been recalled since it finished."""
        if self._core.finished():
            self.status()

    def _check_whole(self) -> None:
        """Raise unless the job, which has finished, has succeeded and has not been recalled."""
        if self._core.status["state"] != "succeeded":
            raise self._core.error()
        self._core.check_recall(partial=False)

    def _watch(self, timeout: float | None, progress: bool | None) -> Watch:
        return Watch(self.id, timeout, self._core.progress if progress is None else progress)

    def _follow(self, watch: Watch) -> None:
        """Wait on the user's behalf. A kind that shows the output of its tasks overrides this."""
        self._core.wait(watch)

    def _advance(self, watch: Watch, wait: float) -> bool:
        """Follow the job for up to `wait` seconds, and return whether `result` no longer has to wait for it."""
        if not self._core.finished():
            self._core.poll(watch, wait)
        return self._core.finished()

    def _collect(self, watch: Watch, partial: bool) -> T:
        """Wait for the job and return its result. A kind that reads results while the job runs overrides this."""
        self._refresh_if_finished()
        self._core.wait(watch)
        watch.bar.close()
        self._core.save_changes()
        if partial:
            self._core.check_recall(partial)
        else:
            self._check_whole()
        self._core.warn_of_doubts()
        return self._read()

    def _read(self) -> T:
        """Return the result of the job, which the caller has checked. By default, that is its result document."""
        return cast(T, self._core.transport.json("GET", self._document_path()))

    def _document_path(self) -> str:
        """Return the REST path of the result document. If the job is known to be recalled, it asks for that result."""
        if self._core.status["state"] != "succeeded":
            raise self._core.error()
        return f"{self._core.path}/result{'?partial=true' if self._core.status.get('recall') else ''}"

    def _save(self, folder: Path, partial: bool) -> None:
        path = self._document_path()
        self._core.check_recall(partial)
        self._core.warn_of_doubts()
        _saving.save_result(self._core.transport, self.id, path, folder)

    def _retry_request(self) -> dict[str, Any]:
        return {}

    def _resubmit(self, request: dict[str, Any], options: Mapping[str, Any]) -> Self:
        body = _options.place(request, options, _options.RETRY_OPTIONS)
        body |= body.pop("spec", {})
        return self._retried(self._core.transport.json("POST", f"{self._core.path}/retry", body=body))

    def _retried(self, status: Mapping[str, Any]) -> Self:
        job = type(self)(self._core.transport, status)
        core_of(job).progress = self._core.progress
        core_of(job).workdir = self._core.workdir
        return job


def core_of(job: Job[Any]) -> JobCore:
    """Return the core of a handle. A method would be public."""
    return job._core  # noqa: SLF001
