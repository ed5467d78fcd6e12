"""Progress bars for terminals and notebooks, and the bookkeeping of a wait for a job."""

from __future__ import annotations

import logging
import sys
import threading
import time
from collections.abc import Mapping
from typing import Any

from ._display import html
from ._live import LiveLines, can_redraw, in_notebook
from ._screen import plain

#: Work that takes less than this shows no bar.
DELAY_SECONDS = 0.5
REFRESH_SECONDS = 0.2
#: The length of a long poll when there is no bar to refresh.
POLL_SECONDS = 10.0
#: Without a bar, a wait that has lasted this long says that the job's software is being built.
QUIET_BUILD_SECONDS = 5.0
#: Reasons for waiting that do not go away unless somebody acts.
_STUCK = (
    "waiting_for_credits",
    "waiting_for_machines",
    "waiting_for_storage",
    "no_agents",
    "no_matching_agent",
    "all_agents_lost",
    "all_agents_draining",
    "outlasts_agents",
    "agent_shortage",
    "paused",
)

_log = logging.getLogger("forge_hub")


class Bar:
    """A progress bar, as a context manager.

    By default it appears after `DELAY_SECONDS`, in the main thread of a terminal or a notebook. With `enabled`, it
    appears at once and anywhere, or never. Notebooks get plain HTML, which needs no widgets.
    """

    def __init__(self, title: str, *, unit: str = "", enabled: bool | None = None) -> None:
        self.title = title
        #: What is counted, in the singular, or "B" for bytes.
        self.unit = unit
        self._due = time.monotonic() + (0 if enabled else DELAY_SECONDS)
        if enabled is None:
            enabled = can_redraw() and threading.current_thread() is threading.main_thread()
        self.enabled = enabled
        self._state = (0, 0, "")
        self._terminal: Any = None
        self._notebook: Any = None

    def __enter__(self) -> Bar:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def show(self, done: int, total: int, note: str = "") -> None:
        """Record the progress, and draw it if a refresh is due. `total` is 0 while it is unknown."""
        self._state = (done, total, plain(note))
        if self.enabled and time.monotonic() >= self._due:
            self._due = time.monotonic() + REFRESH_SECONDS / 2
            self._draw()

    def close(self) -> None:
        """Draw the final state, if the bar has appeared."""
        if self._terminal is not None or self._notebook is not None:
            self._draw()
        if self._terminal is not None:
            self._terminal.close()
        self._terminal = self._notebook = None

    def _draw(self) -> None:
        done, total, note = self._state
        if in_notebook():
            count = f"{done / 1e6:,.0f}/{total / 1e6:,.0f} MB" if self.unit == "B" else f"{done:,}/{total:,}"
            count = f"{done}%" if self.unit == "%" else count if total else ""
            value = f' value="{done}" max="{total}"' if total else ""
            bar = f'<progress{value} style="width:20em;vertical-align:middle"></progress>'
            bundle = {
                "text/html": f"<div>{html(self.title)} {bar} {count} {html(note)}</div>",
                "text/plain": f"{self.title}: {count} {note}",
            }
            if self._notebook is None:
                display: Any = sys.modules["IPython.display"]
                self._notebook = display.display(bundle, raw=True, display_id=True)
            else:
                self._notebook.update(bundle, raw=True)
            return
        if self._terminal is None:
            from tqdm import tqdm

            self._terminal = tqdm(
                desc=self.title,
                initial=done,
                total=total or None,
                unit=self.unit,
                unit_scale=self.unit == "B",
                bar_format="{l_bar}{bar}| [{elapsed}<{remaining}{postfix}]" if self.unit == "%" else None,
                dynamic_ncols=True,
            )
        self._terminal.total = total or None
        self._terminal.n = done
        self._terminal.set_postfix_str(note)


class Watch:
    """One wait for a job, as a context manager: its timeout, its progress bar, and what Ctrl-C prints."""

    def __init__(self, job_id: str, timeout: float | None, progress: bool | None) -> None:
        self.job_id = job_id
        self.bar = Bar(job_id, enabled=progress)
        #: The progress bars of the job's own calls.
        self.live = LiveLines()
        #: When the wait times out, on the clock of `time.monotonic`.
        self.deadline = None if timeout is None else time.monotonic() + timeout
        self._timeout = timeout
        self._polled = False
        self._started = time.monotonic()
        self._reported: set[str] = set()

    def __enter__(self) -> Watch:
        return self

    def __exit__(self, kind: type[BaseException] | None, *_: object) -> None:
        self.live.show([])
        self.bar.close()
        if kind is not None and issubclass(kind, KeyboardInterrupt):
            job = f'hub.job("{self.job_id}")'
            print(
                f"Detached from job {self.job_id}, which keeps running.\n"
                f"  Wait again: {job}.result()\n  Cancel it:  {job}.cancel()",
                file=sys.stderr,
            )

    def next_wait(self, interval: float | None = None) -> float:
        """Return how many seconds the next long poll may take. Raises `TimeoutError`, but never the first time."""
        wait = interval or (REFRESH_SECONDS if self.bar.enabled else POLL_SECONDS)
        if self.deadline is not None:
            wait = min(wait, self.deadline - time.monotonic())
            if wait <= 0 and self._polled:
                raise TimeoutError(f"job {self.job_id} did not finish within {self._timeout:g} s; it keeps running")
        self._polled = True
        return max(wait, 0)

    def note(self, status: Mapping[str, Any]) -> str:
        """Return what to say next to the bar about a job. Without a bar, log once why the job is stuck."""
        reason = status.get("waiting_reason")
        is_long = time.monotonic() - self._started >= QUIET_BUILD_SECONDS
        notable = (*_STUCK, "building_software") if is_long else _STUCK
        if reason and reason["code"] in notable and not self.bar.enabled:
            # A pool's error changes the reason's text but not its code, so compare the text in that case.
            news = reason["text"] if reason["code"] == "waiting_for_machines" else reason["code"]
            if news not in self._reported:
                self._reported.add(news)
                _log.warning("Job %s is waiting: %s", self.job_id, plain(reason["text"]))
        if (provisional := status.get("provisional_failures")) and not status["progress"]["failed"]:
            return f"{provisional['count']:,} failed provisionally ({plain(provisional['detail'])})"
        # A task that cannot deliver its outputs still counts as running.
        if reason and (not status["progress"]["running"] or reason["code"] == "waiting_for_storage"):
            return str(reason["text"])
        tasks = _task_counts(status)
        counts = [f"{tasks[state]:,} {state}" for state in ("running", "failed") if tasks and tasks[state]]
        return ", ".join(counts) or str(status["state"])

    def show(self, status: Mapping[str, Any]) -> None:
        """Show the progress of a job, given its REST representation."""
        if tasks := _task_counts(status):
            self.bar.unit = "task"
            self.bar.show(tasks["succeeded"] + tasks["failed"], tasks["total"], self.note(status))
        else:
            self.bar.unit = "%"
            self.bar.show(status["progress"]["percent"], 100, self.note(status))


def _task_counts(status: Mapping[str, Any]) -> Mapping[str, int] | None:
    """Return the number of a job's tasks in each state, or None for a built-in kind, which has no tasks."""
    return status["progress"] if status["kind"] in ("command", "python") else None
