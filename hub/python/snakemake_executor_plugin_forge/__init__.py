"""``snakemake --executor forge``: runs each job with ``forge run``, which carries its files there and back."""

import argparse
import os
import shlex
import subprocess
import tempfile
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, Optional

from snakemake_interface_common.exceptions import WorkflowError
from snakemake_interface_executor_plugins.executors.base import SubmittedJobInfo
from snakemake_interface_executor_plugins.executors.real import RealExecutor
from snakemake_interface_executor_plugins.settings import CommonSettings, ExecMode, ExecutorSettingsBase, SharedFSUsage

#: Each running job has a thread and a process here. Further ones wait.
JOBS_MAX = 512
#: The options of a spawned Snakemake that describe this machine.
_LOCAL_OPTIONS = {"--deployment-method", "--directory", "--shared-fs-usage"}
#: The options of `forge run` that select a hub.
_HUB_OPTIONS = ("--context", "--url", "--key", "--ca")
#: The exit code of `forge` for a hub that is unavailable.
_EXIT_UNAVAILABLE = 8
#: How long the running commands get to cancel their jobs.
CANCEL_SECONDS = 10

common_settings = CommonSettings(
    non_local_exec=True,
    implies_no_shared_fs=True,
    can_transfer_local_files=True,
    job_deploy_sources=False,
    pass_envvar_declarations_to_cmd=False,
    auto_deploy_default_storage_provider=False,
)


@dataclass
class ExecutorSettings(ExecutorSettingsBase):
    # Snakemake builds its flags from these annotations, and does not understand `str | None`.
    options: Optional[str] = field(  # noqa: UP045
        default=None,
        metadata={"help": "Further options of `forge run` for every job, such as '--input samples.tsv --allow-wait'."},
    )


class Executor(RealExecutor):
    def __post_init__(self) -> None:
        # Snakemake imports every plugin at every start, and while it is being imported itself.
        from forge_hub import _program

        from ._task import Task, place

        self._warned_rules: set[str] = set()
        self._forge, self._new_task, self._place = _program.find(), Task, place
        self._check_hub()
        # From here on, the workflow counts as accepted, so even a job that starts during an outage waits.
        self._patience = _program.PATIENT
        # Outputs come back before a job is reported, so Snakemake can check, touch and protect them as usual.
        self.workflow.storage_settings.shared_fs_usage |= {SharedFSUsage.INPUT_OUTPUT}
        self.snakefile = place(self.workflow.main_snakefile)
        data = {os.path.relpath(path) for job in self.dag.jobs for path in job.products()}
        self._sources = sorted(filter(os.path.isfile, map(os.path.relpath, self.dag.get_sources() - data)))
        self._folder = tempfile.TemporaryDirectory(prefix="forge-", dir=os.path.abspath(".snakemake"))
        self._resolved: dict[tuple[str, ...], str] = {}
        self._threads, self._lock = ThreadPoolExecutor(JOBS_MAX), threading.Lock()
        self._processes: set[subprocess.Popen[bytes]] = set()
        self._is_cancelled = False
        # Each run of the workflow is a group of its own.
        self._group = f"{Path.cwd().name[:32] or 'snakemake'}-{os.urandom(4).hex()}"

    def _check_hub(self) -> None:
        """Fail if the hub cannot be reached at the start, when a wrong URL is likelier than an outage."""
        parser = argparse.ArgumentParser(add_help=False, allow_abbrev=False)
        for option in _HUB_OPTIONS:
            parser.add_argument(option)
        given, _ = parser.parse_known_args(shlex.split(self.executor_settings.options or ""))
        options = [f"--{name}={value}" for name, value in vars(given).items() if value]
        probe = subprocess.run([self._forge, "job", "list", "--limit=1", *options], capture_output=True, text=True)
        if probe.returncode == _EXIT_UNAVAILABLE:
            raise WorkflowError(probe.stderr.strip())

    @property
    def cores(self) -> str:
        return "all"

    def get_exec_mode(self) -> ExecMode:
        return ExecMode.REMOTE

    def get_python_executable(self) -> str:
        return "python"

    def run_job(self, job: Any) -> None:
        info = SubmittedJobInfo(job)
        self.report_job_submission(info)
        self._warn_about_rounded_gpu(job)
        try:
            task = self._new_task(job, Path(tempfile.mkdtemp(dir=self._folder.name)), self.executor_settings.options)
            options = [*task.options(self._group), *self._software(task), *(f"--env={name}" for name in self.envvars())]
            options += task.prepare(self._sources, self._spawn_arguments(job) if task.needs_snakemake else [])
        except (WorkflowError, OSError) as error:
            self.report_job_error(info, str(error))
        else:
            self._threads.submit(self._run, info, task, options)

    def _spawn_arguments(self, job: Any) -> list[str]:
        """Return the arguments with which a Snakemake on the agent runs just this job."""
        kept, option = [], ""
        for word in shlex.split(self.format_job_exec(job).partition("python -m snakemake")[2]):
            option = word if word.startswith("--") else option
            word = self._place(word) if option == "--configfiles" != word else word
            kept += [] if option in _LOCAL_OPTIONS else [word]
        # Another process would read the Snakefile without the values that we send.
        return [*kept, "--force-use-threads", "--directory=.", "--shared-fs-usage=none", f"--cores={job.threads}"]

    def _warn_about_rounded_gpu(self, job: Any) -> None:
        """Snakemake rounds a float as it reads a rule, so a plugin cannot tell ``gpu=0.25`` from ``gpu=0``."""
        for member in job if job.is_group() else [job]:
            if member.resources.get("gpu") == 0 and member.name not in self._warned_rules:
                self._warned_rules.add(member.name)
                self.logger.warning(
                    f"Rule {member.name} asks for 0 GPUs. If you meant a share, which Snakemake rounds, "
                    'quote it: gpu="0.25"'
                )

    def _software(self, task: Any) -> list[str]:
        """Return the option for a job's image or conda environment, which is resolved once for the workflow."""
        if not (wanted := task.software()):
            return []
        if wanted not in self._resolved:
            self.logger.info(f"Resolving {os.path.basename(wanted[1])}, which Forge Hub deploys with or without --sdm")
            with tempfile.NamedTemporaryFile(suffix=".json", dir=self._folder.name, delete=False) as file:
                resolving = subprocess.run(
                    [self._forge, "resolve", *wanted], stdout=file, env=os.environ | self._patience
                )
                if resolving.returncode != 0:
                    raise WorkflowError(f"cannot resolve {wanted[1]}")
            self._resolved[wanted] = file.name
        return [wanted[0], self._resolved[wanted]]

    def _run(self, info: SubmittedJobInfo, task: Any, options: list[str]) -> None:
        try:
            with self._lock:
                if self._is_cancelled:
                    return
                command = [self._forge, "run", *options, "--", *task.COMMAND]
                variables = os.environ | self.envvars() | self._patience
                process = subprocess.Popen(command, stdin=subprocess.DEVNULL, env=variables)
                self._processes.add(process)
            code = process.wait()
            with self._lock:
                self._processes.remove(process)
            task.collect()
            if code != 0:
                raise WorkflowError(f"`forge run` exited with code {code}")
        except Exception as error:  # Snakemake would wait for ever for a job that is not reported.
            if not self._is_cancelled:
                self.report_job_error(info, str(error))
        else:
            self.report_job_success(info)

    def cancel(self) -> None:
        with self._lock:
            self._is_cancelled = True
            processes = list(self._processes)
        for process in processes:
            process.terminate()  # It then cancels its job.
        deadline = time.monotonic() + CANCEL_SECONDS
        for process in processes:
            try:
                process.wait(deadline - time.monotonic())
            except subprocess.TimeoutExpired:
                process.kill()
                self.logger.warning("The hub has not confirmed that a job is cancelled; check `forge jobs`")
        self.shutdown()

    def shutdown(self) -> None:
        self._threads.shutdown()
        self._folder.cleanup()
