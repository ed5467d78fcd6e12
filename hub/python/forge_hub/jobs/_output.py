"""Reads the logs of tasks, and shows what the calls of a job print while they run."""

from __future__ import annotations

import base64
import contextlib
import itertools
import re
import sys
import threading
import time
from collections import Counter
from collections.abc import Container, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any

from ..display._live import can_redraw, write
from ..display._screen import Screen
from ..errors import InvalidRequestError, warn
from ..files import _blobs
from ..transport._transport import Transport

#: How many tasks of a job have their output shown, and how much of each stream. A redrawn line counts once.
TASKS_MAX = 200
STREAM_CHARACTERS_MAX = 100_000
#: How many running tasks are followed. The output of the others appears later.
FOLLOWED_MAX = 32
#: How many chunks of a stream are read at a time, so that an endless stream cannot hold up the wait.
CHUNKS_MAX = 8
#: How long a running task's traceback is held back, since the caller will probably get the exception instead.
TRACEBACK_HOLD_SECONDS = 10.0

_WARNING = re.compile(r"^ForgeWarning: (.*)\n", re.MULTILINE)
_STREAMS = ("stdout", "stderr")


def log_chunks(
    transport: Transport,
    path: str,
    stream: str,
    offset: int,
    attempt: int | None = None,
    only: int | None = None,
) -> Iterator[dict[str, Any]]:
    """Yield the chunks of the log at a REST path, from `offset` to its current end, with their ``data`` as bytes."""
    while True:
        query = {"stream": stream, "offset": offset, "attempt": attempt, "of_attempt": only}
        chunk = transport.json("GET", path, query=query)
        chunk["data"] = base64.b64decode(chunk["data"]) if chunk["encoding"] == "base64" else chunk["data"].encode()
        yield chunk
        offset, attempt = chunk["next_offset"], chunk["attempt"]
        if offset >= chunk["written_bytes"] or not (chunk["data"] or chunk["omitted_bytes"]):
            return


@dataclass
class _Stream:
    task: int
    name: str
    offset: int = 0
    attempt: int | None = None
    screen: Screen = field(default_factory=Screen)
    #: The complete lines that have not been shown yet.
    pending: str = ""
    character_count: int = 0
    has_more: bool = False
    held_since: float | None = None
    is_truncated: bool = False

    def feed(self, chunk: Mapping[str, Any]) -> None:
        if chunk["restarted"] or chunk["omitted_bytes"]:
            self.complete_lines()
        if chunk["omitted_bytes"]:
            self._append(f"({chunk['omitted_bytes']:,} bytes omitted)\n")
        self._append(self.screen.feed(chunk["data"]))
        self.offset = chunk["next_offset"]
        self.attempt = chunk["attempt"]
        self.has_more = self.offset < chunk["written_bytes"]

    def complete_lines(self) -> None:
        """Take the live lines as final."""
        self._append("".join(f"{line}\n" for line in self.screen.live_lines()))
        self.screen = Screen(self.screen.is_redrawn)

    def hold_traceback(self, now: float) -> str:
        """Remove a recent traceback and all later lines from `pending`, and return them."""
        found = self.pending.find("Traceback (most")
        if self.held_since is None:
            self.held_since = now
        if found < 0 or self.is_truncated or now - self.held_since >= TRACEBACK_HOLD_SECONDS:
            self.held_since = None
            return ""
        start = self.pending.rfind("\n", 0, found) + 1
        held = self.pending[start:]
        self.pending = self.pending[:start]
        return held

    def _append(self, text: str) -> None:
        room = STREAM_CHARACTERS_MAX - self.character_count
        self.pending += text[:room]
        self.character_count += min(len(text), room)
        self.is_truncated |= len(text) > room


class Output:
    """The stdout and stderr of one job. Each line starts with its task's number, if `is_numbered`.

    Attributes
    ----------
    rerun : container of int, or None
        For a retry, the tasks that run again. The output of the others is not repeated.
    """

    def __init__(self, transport: Transport, job_id: str, is_numbered: bool) -> None:
        self.rerun: Container[int] | None = None
        self._transport = transport
        self._job_id = job_id
        self._is_numbered = is_numbered
        # Several threads may wait for one job.
        self._lock = threading.Lock()
        self._streams: dict[int, list[_Stream]] = {}
        self._running: set[int] = set()
        #: The tasks whose output is shown, and whether any other has had some.
        self._admitted: set[int] = set()
        self._is_full = False
        self._warned: set[str] = set()
        self._finished: set[int] = set()
        #: How many failed tasks have ended their stderr with each text.
        self._failure_counts: Counter[str] = Counter()

    def show_running(self) -> None:
        """Show the lines that the running tasks have completed since the last time."""
        rows = self._rows(state="running", limit=FOLLOWED_MAX)
        with self._lock:
            before = self._running
            self._running = {row["task"] for row in rows} - self._finished
            for task in self._streams.keys() - self._running - self._admitted:
                del self._streams[task]
            # Skip tasks that were not running at the previous poll, since they are likely to finish soon.
            for stream in self._read(sorted(before & self._running)):
                held = stream.hold_traceback(time.monotonic())
                self._show(stream)
                stream.pending = held

    def live_lines(self) -> list[str]:
        """Return the lines that running tasks may still change. For a pipe, those are only progress bars."""
        with self._lock:
            streams = [stream for task in sorted(self._running) for stream in self._streams.get(task, ())]
            return [
                self._prefix(stream) + line
                for stream in streams
                if not stream.is_truncated and (stream.screen.is_redrawn or can_redraw())
                for line in stream.screen.live_lines()
            ]

    def show_finished(self, tasks: Iterable[int], tracebacks: Mapping[int, Sequence[str]]) -> None:
        """Show the rest of the output of tasks that have finished, except for the `tracebacks` of failed ones."""
        with self._lock:
            tasks = [task for task in tasks if self.rerun is None or task in self.rerun]
            self._running.difference_update(tasks)
            tasks = [task for task in tasks if task not in self._finished and self._admit(task)]
            streams = self._read(tasks)
            # If a timeout interrupts the reading, the next call has to continue it.
            self._finished.update(tasks)
            for stream in streams:
                stream.complete_lines()
                stream.is_truncated |= stream.has_more
                for traceback in tracebacks.get(stream.task, ()):
                    printed = stream.screen.feed(traceback.encode(errors="backslashreplace"))
                    stream.pending = stream.pending.replace(printed, "", 1)
                if stream.task in tracebacks and stream.name == "stderr" and stream.pending:
                    stream.pending = self._unless_repeated(stream.pending)
                self._show(stream)
                self._streams.pop(stream.task, None)

    def _unless_repeated(self, stderr: str) -> str:
        """Return what to show of a failed task: its stderr the first time, a note the second, and then nothing."""
        self._failure_counts[stderr] += 1
        if self._failure_counts[stderr] == 2:
            return "(failed with the same output, which is not shown again)\n"
        return stderr if self._failure_counts[stderr] == 1 else ""

    def show_latest_finished(self, has_job_ended: bool) -> None:
        """Like `show_finished`, for a caller that reads no values, and so does not know which tasks have finished."""
        rows = self._rows(sort="finished", order="desc", limit=FOLLOWED_MAX)
        if has_job_ended and len(rows) == FOLLOWED_MAX:
            # The hub rejects the request to sort the tasks of a very large job.
            with contextlib.suppress(InvalidRequestError):
                for name in _STREAMS:
                    rows += self._rows(sort=f"{name}_bytes", order="desc", limit=TASKS_MAX + 1)
        printed = {row["task"] for row in rows if row.get("stdout_bytes") or row.get("stderr_bytes")}
        self.show_finished(sorted(printed), {row["task"]: () for row in rows if row["state"] == "failed"})

    def _rows(self, **query: Any) -> list[dict[str, Any]]:
        return list(self._transport.json("GET", f"/v1/jobs/{self._job_id}/tasks", query=query)["data"])

    def _admit(self, task: int) -> bool:
        if len(self._admitted) < TASKS_MAX:
            self._admitted.add(task)
        elif task not in self._admitted and not self._is_full:
            self._is_full = True
            hint = f"`hub.job('{self._job_id}').log(task)` has the rest"
            write(f"More than {TASKS_MAX} tasks have printed or raised something; {hint}.", sys.stderr)
        return task in self._admitted

    def _read(self, tasks: Sequence[int]) -> list[_Stream]:
        """Continue reading the streams of these tasks, and return those that were not truncated before."""
        for task in tasks:
            self._streams.setdefault(task, [_Stream(task, name) for name in _STREAMS])
        streams = [stream for task in tasks for stream in self._streams[task] if not stream.is_truncated]
        _blobs.in_parallel(self._read_stream, streams)
        return streams

    def _read_stream(self, stream: _Stream) -> None:
        path = f"/v1/jobs/{self._job_id}/tasks/{stream.task}/log"
        chunks = log_chunks(self._transport, path, stream.name, stream.offset, stream.attempt)
        for chunk in itertools.islice(chunks, CHUNKS_MAX):
            stream.feed(chunk)
            if stream.is_truncated:
                return

    def _prefix(self, stream: _Stream) -> str:
        return f"[{stream.task}] " if self._is_numbered else ""

    def _raise_warnings(self, stream: _Stream) -> None:
        """Turn the warnings that workers have printed into warnings of this process, once each."""
        messages = _WARNING.findall(stream.pending)
        stream.pending = _WARNING.sub("", stream.pending)
        for message in messages:
            if message not in self._warned:
                self._warned.add(message)
                warn(message)

    def _show(self, stream: _Stream) -> None:
        self._raise_warnings(stream)
        text = stream.pending
        stream.pending = ""
        if not (text or stream.is_truncated) or not self._admit(stream.task):
            return
        prefix = self._prefix(stream)
        if text:
            lines = text.removesuffix("\n").split("\n")
            write("\n".join(prefix + line for line in lines), getattr(sys, stream.name))
        if stream.is_truncated:
            command = f"hub.job('{self._job_id}').log({stream.task}, '{stream.name}')"
            write(f"{prefix}({stream.name} is truncated; `{command}` shows its start and its end)", sys.stderr)
