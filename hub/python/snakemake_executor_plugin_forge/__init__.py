"""``snakemake --executor forge``: runs each job with ``forge run --workdir``."""

import os
import shlex
import signal
import tempfile
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, Optional

from snakemake_interface_common.exceptions import WorkflowError
from snakemake_interface_executor_plugins.executors.base import SubmittedJobInfo
from snakemake_interface_executor_plugins.executors.real import RealExecutor
from snakemake_interface_executor_plugins.settings import CommonSettings, ExecMode, ExecutorSettingsBase, SharedFSUsage
from snakemake_interface_executor_plugins.utils import encode_target_jobs_cli_args

#: Maximum number of jobs that run at once, since each takes a local thread and a process.
JOBS_MAX = 512
#: The default of `--forge-folder-mb`.
FOLDER_MB = 50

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
        metadata={"help": "Further options of `forge run` for every job, such as '--volume lab:rw --allow-wait'."},
    )
    folder_mb: int = field(
        default=FOLDER_MB,
        metadata={"help": "Megabytes of other jobs' inputs and outputs that a job gets without declaring them."},
    )
    ignore_software: bool = field(
        default=False,
        metadata={"help": "Ignore the rules' `conda:` and `container:`, and use the programs installed on the agents."},
    )

    def __post_init__(self) -> None:
        # Snakemake creates the executor only after it has decided what to run.
        from ._software import track_changes

        if not self.ignore_software:
            track_changes()
        #: The environment before the Snakefile is read.
        self.inherited_variables = dict(os.environ)


class Executor(RealExecutor):
    def __post_init__(self) -> None:
        # Snakemake imports every plugin at every start, and while it is being imported itself.
        from ._folder import Folder
        from ._forge import Forge, Options
        from ._variables import Variables

        self._options = shlex.split(self.executor_settings.options or "")
        self._forge = Forge(self.envvars())
        self._forge.check(Options(self._options))
        # Outputs come back before a job is reported, so Snakemake can check, touch and protect them as usual.
        self.workflow.storage_settings.shared_fs_usage |= {SharedFSUsage.INPUT_OUTPUT}
        self._state = Path(".snakemake/forge").absolute()
        self._state.mkdir(parents=True, exist_ok=True)
        Path(".snakemake/.forgeignore").write_text("*\n")
        self._scratch = tempfile.TemporaryDirectory(prefix="run-", dir=self._state)
        self._folder = Folder(self.workflow, self.executor_settings.folder_mb * 10**6)
        self._variables = Variables(self.executor_settings.inherited_variables, self._folder.sources)
        self._resolved: dict[tuple[str, ...], Path] = {}
        self._volumes: dict[tuple[str, ...], Any] = {}
        # Commands inherit these threads' signal mask, so Ctrl-C cannot end a submission before it returns its job's ID.
        self._threads = ThreadPoolExecutor(
            JOBS_MAX, initializer=signal.pthread_sigmask, initargs=(signal.SIG_BLOCK, [signal.SIGINT])
        )
        # Each run of the workflow is a group of its own.
        self._group = f"{Path.cwd().name[:32] or 'snakemake'}-{os.urandom(4).hex()}"

    @property
    def cores(self) -> str:
        return "all"

    def get_exec_mode(self) -> ExecMode:
        return ExecMode.REMOTE

    def get_python_executable(self) -> str:
        return "python"

    def get_job_args(self, job: Any, **kwargs: Any) -> str:
        """Return a job's arguments, with wildcards quoted for a shell. Snakemake quotes them as Python does."""
        arguments = super().get_job_args(job, **kwargs)
        targets = encode_target_jobs_cli_args(job.get_target_spec())
        for text in [*targets, *self.workflow.dag.get_unneeded_temp_files(job)]:
            arguments = arguments.replace(f" {text!r}", f" {shlex.quote(str(text))}")
        return arguments

    def run_jobs(self, jobs: list[Any]) -> None:
        self._folder.refresh()
        super().run_jobs(jobs)

    def run_job(self, job: Any) -> None:
        from forge_hub import ForgeError

        from ._forge import Options
        from ._task import Task

        info = SubmittedJobInfo(job)
        self.report_job_submission(info)
        options = Options([*self._options, *shlex.split(job.resources.get("forge_options", ""))])
        arguments = []
        try:
            task = Task(job, options, self._folder, self._variables, self._volume(options), self._state)
            info.external_jobid = self._attach(task)
            if not info.external_jobid:
                arguments += [*self._software(task), *(f"--env={name}" for name in self.envvars())]
                arguments += task.prepare(self._group, self.format_job_exec(job) if task.needs_snakemake else "")
        except (WorkflowError, ForgeError, OSError) as error:
            self.report_job_error(info, str(error))
        else:
            self._threads.submit(self._run, info, task, arguments)

    def _attach(self, task: Any) -> str | None:
        """Return the ID of the job that an earlier Snakemake has submitted for this task, if it is still of use."""
        earlier = self._forge.find(task.receipt, task.options)
        if not earlier or earlier["state"] in ("failed", "cancelled"):
            return None
        if task.resume(has_ended=bool(earlier.get("ended_at"))):
            self.logger.info(f"Attaching to {earlier['id']} ({task.name}), which an earlier run has submitted")
            return earlier["id"]
        if not earlier.get("ended_at"):
            self.logger.info(f"Cancelling {earlier['id']} ({task.name}) of an earlier run, which is out of date")
            self._forge.cancel(earlier["id"], task.options)
        return None

    def _volume(self, options: Any) -> Any:
        from ._layout import find_volume

        key = tuple(options.volumes)
        if key not in self._volumes:
            self._volumes[key] = find_volume(self._forge, options, self._group, Path(self._scratch.name))
        return self._volumes[key]

    def _software(self, task: Any) -> list[str]:
        """Return the option for a job's image or conda environment, which is resolved once for the workflow."""
        if not (wanted := task.software):
            return []
        if wanted not in self._resolved:
            self.logger.info(
                f"Preparing the software of {os.path.basename(wanted[1])} for the agents; "
                "to use their own programs instead, pass --forge-ignore-software"
            )
            record = Path(self._scratch.name, f"software-{len(self._resolved)}.json")
            self._forge.resolve(*wanted, task.options, record)
            self._resolved[wanted] = record
        return [f"{wanted[0]}={self._resolved[wanted]}"]

    def _run(self, info: SubmittedJobInfo, task: Any, arguments: list[str]) -> None:
        try:
            if not info.external_jobid:
                info.external_jobid = self._forge.submit(arguments, task.receipt)
                self.logger.info(f"Submitted job {info.job.jobid} ({task.name}) as {info.external_jobid}")
            task.unstage()
            row, failure = self._forge.finish(info.external_jobid, task.options)
            task.collect(row, self._forge.transport(task.options), info.external_jobid, failure)
        except Exception as error:  # Snakemake would wait for ever for a job that is not reported.
            task.unstage()
            if not self._forge.is_interrupted:
                self.report_job_error(info, str(error))
            elif info.external_jobid:
                self._forge.cancel(info.external_jobid, task.options)
        else:
            self.report_job_success(info)

    def cancel(self) -> None:
        self._forge.interrupt()
        self.shutdown()

    def shutdown(self) -> None:
        self._threads.shutdown()
        self._scratch.cleanup()
