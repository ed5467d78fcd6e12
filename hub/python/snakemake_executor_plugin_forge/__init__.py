"""``snakemake --executor forge``: runs each job with ``forge run``, which carries its files there and back."""

import os
import shlex
import subprocess
import tempfile
import threading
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

        self._forge, self._new_task, self._place = _program.find(), Task, place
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
        try:
            task = self._new_task(job, Path(tempfile.mkdtemp(dir=self._folder.name)), self.executor_settings.options)
            options = [*task.options(), *self._software(task), *(f"--env={name}" for name in self.envvars())]
            task.prepare(self._sources, self._spawn_arguments(job) if task.needs_snakemake else [])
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

    def _software(self, task: Any) -> list[str]:
        """Return the option for a job's image or conda environment, which is resolved once for the workflow."""
        if not (wanted := task.software()):
            return []
        if wanted not in self._resolved:
            self.logger.info(f"Resolving {os.path.basename(wanted[1])}, which Forge Hub deploys with or without --sdm")
            with tempfile.NamedTemporaryFile(suffix=".json", dir=self._folder.name, delete=False) as file:
                if subprocess.run([self._forge, "resolve", *wanted], stdout=file).returncode != 0:
                    raise WorkflowError(f"cannot resolve {wanted[1]}")
            self._resolved[wanted] = file.name
        return [wanted[0], self._resolved[wanted]]

    def _run(self, info: SubmittedJobInfo, task: Any, options: list[str]) -> None:
        try:
            with self._lock:
                if self._is_cancelled:
                    return
                command = [self._forge, "run", *options, "--", *task.COMMAND]
                process = subprocess.Popen(command, stdin=subprocess.DEVNULL, env=os.environ | self.envvars())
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
            for process in self._processes:
                process.terminate()  # It then cancels its job.
        self.shutdown()

    def shutdown(self) -> None:
        self._threads.shutdown()
        self._folder.cleanup()
