"""Submits and follows jobs with the `forge` program, of which it reads only JSON."""

import argparse
import contextlib
import json
import os
import subprocess
import sys
import tempfile
import threading
import time
from collections.abc import Sequence
from pathlib import Path
from typing import IO, Any

from snakemake.logging import logger
from snakemake_interface_common.exceptions import WorkflowError

from forge_hub.transport import _context, _program
from forge_hub.transport._transport import Transport

#: The options of `forge run` that select a hub, which every other command needs too.
_HUB_OPTIONS = ("context", "url", "key", "ca", "in-project")
#: How long a job may take before its output is followed, and how often one that waits is looked at afterwards.
FOLLOW_AFTER_SECONDS = 5
WAIT_SECONDS = 30
#: After Ctrl-C, how long a submission gets to return the ID of its job, and the hub to cancel a job.
SUBMIT_SECONDS = 3
CANCEL_SECONDS = 7
#: Every job's command gives the same notice, so one is repeated only after this time.
REPEAT_SECONDS = 600


class Options:
    """The options of `forge run` that the user has given."""

    def __init__(self, words: Sequence[str]) -> None:
        parser = argparse.ArgumentParser(add_help=False, allow_abbrev=False)
        for name in _HUB_OPTIONS:
            parser.add_argument(f"--{name}", dest=name)
        parser.add_argument("--volume", action="append", default=[])
        parser.add_argument("--input", action="extend", nargs="+", default=[])
        known = vars(parser.parse_known_args(words)[0])
        self.words = list(words)
        self.hub = [f"--{name}={known[name]}" for name in _HUB_OPTIONS if known[name]]
        self.volumes: list[str] = [volume for value in known["volume"] for volume in value.split(",")]
        self.inputs: list[str] = [value.removesuffix(":rw") for value in known["input"]]
        self.access = (known["url"], known["key"], known["ca"], known["context"])

    def with_defaults(self, defaults: dict[str, str]) -> list[str]:
        given = {word.partition("=")[0] for word in self.words}
        return [*(f"{flag}={value}" for flag, value in defaults.items() if flag not in given), *self.words]


class CommandError(WorkflowError):
    def __init__(self, problem: dict[str, Any]) -> None:
        steps = problem.get("suggestions", ())
        hints = [step["change"] + (f": {step['command']}" if step["command"] else "") for step in steps]
        super().__init__("; ".join([problem["detail"], *hints]))
        self.code = problem.get("code")


class Forge:
    """The running `forge` commands of a workflow, which wait through outages. Any thread may use it."""

    def __init__(self, variables: dict[str, str]) -> None:
        self._program = _program.find()
        self._variables = os.environ | variables | _program.WAIT_FOR_HUB
        self._lock = threading.Lock()
        #: Whether each running command submits a job.
        self._processes: dict[subprocess.Popen[bytes], bool] = {}
        self._reported_at: dict[str, float] = {}
        self._transports: dict[object, Transport] = {}
        self.is_interrupted = False

    def transport(self, options: Options) -> Transport:
        """Return the connection to a job's hub, through which its files are saved."""
        with self._lock:
            if options.access not in self._transports:
                self._transports[options.access] = Transport(_context.resolve(*options.access), self._check_running)
            return self._transports[options.access].waiting()

    def _check_running(self) -> None:
        if self.is_interrupted:
            raise WorkflowError("the workflow was interrupted")

    def check(self, options: Options) -> None:
        """Fail if the hub cannot be reached at the start, when a wrong URL is likelier than an outage."""
        problem = self._try_once(["jobs", "--limit=1", *options.hub])
        if problem.get("retryable"):
            raise CommandError(problem)

    def resolve(self, flag: str, value: str, options: Options, record: Path) -> None:
        with record.open("wb") as file:
            self._run(["software", "resolve", flag, value, *options.hub], file)

    def submit(self, arguments: list[str], receipt: Path) -> str:
        """Return the ID of a new job. The program itself writes `receipt`, even if Snakemake is killed meanwhile."""
        with receipt.open("wb") as file:
            self._run(["run", "--detach", *arguments], file)
        return json.loads(receipt.read_bytes())["id"]

    def find(self, receipt: Path, options: Options) -> dict[str, Any] | None:
        """Return the job that a receipt names, if this hub has it."""
        try:
            submitted = json.loads(receipt.read_bytes())
            job = self._read(["job", "show", submitted["id"], *options.hub])
        except (FileNotFoundError, ValueError):
            return None
        except CommandError as error:
            if error.code == "not_found":
                return None
            raise
        # Compare the creation times, because another hub may have a different job with the same ID.
        return job if job["created_at"] == submitted["created_at"] else None

    def finish(self, job_id: str, options: Options) -> tuple[dict[str, Any], str | None]:
        """Wait for a job and relay its output. Return its task's row, and why it has failed."""
        logs = ["logs", job_id, "--task=0", "--follow", *options.hub]
        has_relayed = False
        job = self._wait(job_id, options, FOLLOW_AFTER_SECONDS)
        while not job.get("ended_at"):
            if job and job["progress"]["running"] and not has_relayed:
                self._run(logs, None)
                has_relayed = True
            elif reason := job.get("waiting_reason"):
                self._report(f"{job_id} is waiting: {reason['text']}", reason["text"])
            job = self._wait(job_id, options, WAIT_SECONDS)
        has_failed = job["state"] != "succeeded" or "recall" in job
        flags = ["--failed"] if has_failed else []
        rows = self._read(["job", "result", job_id, *flags, *options.hub])["data"]
        task = rows[0] if rows else {}
        if task.get("stderr_bytes") and not has_relayed:
            self._run(logs, None)
        return task, _failure(job, task) if has_failed else None

    def cancel(self, job_id: str, options: Options) -> None:
        try:
            problem = self._try_once(["cancel", job_id, "--yes", *options.hub], CANCEL_SECONDS)
            # A conflict means that the job has just finished.
            is_over = not problem or problem.get("status") == 409
        except subprocess.TimeoutExpired:
            is_over = False
        if not is_over:
            logger.warning(f"{job_id} may still be running; cancel it with `forge cancel {job_id}`")

    def interrupt(self) -> None:
        """End the running commands, and have all further ones fail, except `cancel`."""
        with self._lock:
            self.is_interrupted = True
            processes = dict(self._processes)
        deadline = time.monotonic() + SUBMIT_SECONDS
        for process, submits in processes.items():
            with contextlib.suppress(subprocess.TimeoutExpired):
                process.wait(deadline - time.monotonic() if submits else 0)
            process.kill()

    def _wait(self, job_id: str, options: Options, seconds: int) -> dict[str, Any]:
        """Return a job once it has ended or the time is up, or nothing during an outage."""
        with tempfile.TemporaryFile() as file:
            try:
                self._run(["job", "wait", job_id, f"--timeout={seconds}s", *options.hub], file)
            except CommandError as error:
                # The command also fails if the job that it has printed did not succeed.
                if file.tell() == 0 and error.code != "wait_timed_out":
                    raise
            file.seek(0)
            return json.loads(file.read() or "{}")

    def _read(self, arguments: list[str]) -> dict[str, Any]:
        with tempfile.TemporaryFile() as file:
            self._run(arguments, file)
            file.seek(0)
            return json.load(file)

    def _try_once(self, arguments: list[str], seconds: int | None = None) -> dict[str, Any]:
        """Run a command that does not wait through an outage, and return its problem, if any."""
        command = [self._program, "-o", "json", *arguments]
        done = subprocess.run(command, input="", capture_output=True, text=True, timeout=seconds)
        return _program.diagnostic(done.stderr.strip().rpartition("\n")[2]) if done.returncode else {}

    def _run(self, arguments: list[str], stdout: IO[bytes] | None) -> None:
        """Run a command and log its notices. Without `stdout`, it prints the lines of a task's log."""
        with self._lock:
            self._check_running()
            process = subprocess.Popen(
                [self._program, "-o", "json", *arguments],
                env=self._variables,
                stdin=subprocess.DEVNULL,
                stdout=stdout or subprocess.PIPE,
                stderr=subprocess.PIPE if stdout else subprocess.STDOUT,
            )
            self._processes[process] = arguments[0] == "run"
        problem = None
        with process:
            for raw in process.stderr or process.stdout:
                line = raw.decode(errors="replace").removesuffix("\n")
                match _program.diagnostic(line):
                    case {"notice": "waiting", "detail": cause}:
                        self._report(f"Waiting for the hub: {cause}", cause)
                    case {"notice": _, "detail": detail}:
                        self._report(detail, detail)
                    case {"code": _} as document:
                        problem = document
                    case document:
                        sys.stderr.write(f"{document.get('line', line)}\n")
        with self._lock:
            del self._processes[process]
        if process.returncode != 0:
            raise CommandError(problem or {"detail": f"`forge {arguments[0]}` exited with code {process.returncode}"})

    def _report(self, text: str, topic: str) -> None:
        now = time.monotonic()
        with self._lock:
            self._reported_at = {known: at for known, at in self._reported_at.items() if now - at < REPEAT_SECONDS}
            if topic not in self._reported_at:
                self._reported_at[topic] = now
                warn(text)


def warn(text: str) -> None:
    """Print a warning that `--quiet` does not hide, since it may be all that tells of a missing file."""
    sys.stderr.write(f"warning: {text}\n")


def _failure(job: dict[str, Any], task: dict[str, Any]) -> str:
    if job["state"] == "cancelled":
        return f"{job['id']} was cancelled"
    if job["state"] == "succeeded":
        return f"{job['id']} was recalled: {job['recall']['detail']}"
    cause = task or job["error"]
    return "; ".join([f"{job['id']} failed: {cause['detail']}", *(step["change"] for step in cause["suggestions"])])
