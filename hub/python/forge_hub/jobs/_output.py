"""Reads the logs of tasks, and shows what the calls of a job print while they run."""

from __future__ import annotations

import base64
import sys
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from typing import Any, TextIO

from ..files import _blobs
from ..transport._transport import Transport

#: How many tasks of a job have their output shown, and how much of each stream.
TASKS_MAX = 200
STREAM_BYTES_MAX = 100_000
#: How many running tasks are followed. The output of the others appears later.
FOLLOWED_MAX = 32

Write = Callable[[str, TextIO], None]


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
    #: What has been read but not shown.
    pending: bytes = b""
    is_held: bool = False
    is_truncated: bool = False


class Output:
    """The stdout and stderr of one job. Each line starts with its task's number, if `is_numbered`."""

    def __init__(self, transport: Transport, job_id: str, is_numbered: bool) -> None:
        self._transport = transport
        self._job_id = job_id
        self._is_numbered = is_numbered
        self._streams: dict[int, list[_Stream]] = {}
        self._running: set[int] = set()
        #: The tasks whose output is shown, and whether any other has had some.
        self._admitted: set[int] = set()
        self._is_full = False
        self._finished: set[int] = set()

    def follow(self, write: Write) -> None:
        """Show what the running tasks have printed since the last time."""
        query = {"state": "running", "limit": FOLLOWED_MAX}
        rows = self._transport.json("GET", f"/v1/jobs/{self._job_id}/tasks", query=query)["data"]
        before, self._running = self._running, {row["task"] for row in rows} - self._finished
        if self._is_full:
            self._running &= self._admitted
        # A task that is seen for the first time is likely to be a quick one.
        for stream in self._read(sorted(before & self._running)):
            # A traceback waits for one round, in which its task will probably finish and the caller get the exception.
            stream.is_held = not (stream.is_held or stream.is_truncated) and b"Traceback (most" in stream.pending
            if not stream.is_held:
                lines, _, stream.pending = stream.pending.rpartition(b"\n")
                self._show(stream, lines, write)

    def finish(self, tasks: Iterable[int], tracebacks: Mapping[int, Sequence[str]], write: Write) -> None:
        """Show the rest of the output of tasks that have finished, except for the tracebacks of their exceptions."""
        tasks = [task for task in tasks if task not in self._finished and self._admit(task, write)]
        streams = self._read(tasks)
        # If a timeout interrupts the reading, the next call has to continue it.
        self._finished.update(tasks)
        for stream in streams:
            for traceback in tracebacks.get(stream.task, ()):
                stream.pending = stream.pending.replace(traceback.encode(errors="backslashreplace"), b"", 1)
            self._show(stream, stream.pending.removesuffix(b"\n"), write)
            self._streams.pop(stream.task, None)

    def _admit(self, task: int, write: Write) -> bool:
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
            self._streams.setdefault(task, [_Stream(task, "stdout"), _Stream(task, "stderr")])
        streams = [stream for task in tasks for stream in self._streams[task] if not stream.is_truncated]
        _blobs.in_parallel(self._read_stream, streams)
        return streams

    def _read_stream(self, stream: _Stream) -> None:
        path = f"/v1/jobs/{self._job_id}/tasks/{stream.task}/log"
        for chunk in log_chunks(self._transport, path, stream.name, stream.offset, stream.attempt):
            if chunk["restarted"]:
                stream.pending = b""
            if not chunk["omitted_bytes"]:
                stream.pending += chunk["data"][: STREAM_BYTES_MAX - chunk["offset"]]
            stream.offset, stream.attempt = chunk["next_offset"], chunk["attempt"]
            stream.is_truncated = chunk["omitted_bytes"] > 0 or stream.offset > STREAM_BYTES_MAX
            if stream.is_truncated:
                return

    def _show(self, stream: _Stream, text: bytes, write: Write) -> None:
        if not (text or stream.is_truncated) or not self._admit(stream.task, write):
            return
        prefix = f"[{stream.task}] " if self._is_numbered else ""
        if text:
            # Of a line that was redrawn, such as a progress bar, only the last state is shown.
            lines = (line.rstrip("\r").rpartition("\r")[2] for line in text.decode(errors="replace").split("\n"))
            write("\n".join(prefix + line for line in lines), getattr(sys, stream.name))
        if stream.is_truncated:
            command = f"hub.job('{self._job_id}').log({stream.task}, '{stream.name}')"
            write(f"{prefix}({stream.name} is truncated; `{command}` shows its start and its end)", sys.stderr)
