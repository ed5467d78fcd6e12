"""The image or conda environment of a job, and when a change to it makes the job run again."""

import functools
import hashlib
import os
import re
from pathlib import Path
from typing import Any

from snakemake.persistence import PersistenceBase
from snakemake_interface_common.exceptions import WorkflowError

#: An entry of a `pip:` section that names a file of requirements or constraints.
_PIP_FILE = re.compile(r"""^\s*-\s+["']?(?:-[rc]|--requirement|--constraint)[ =]*(?:file:)?([^\s"']+)""", re.MULTILINE)


def wanted(job: Any) -> tuple[str, ...]:
    """Return the flag and the value that name a job's software, if it has any."""
    workflow = job.dag.workflow
    if getattr(workflow.executor_settings, "ignore_software", False):
        return ()
    methods = {method.name for method in workflow.deployment_settings.deployment_method}
    conda = job.conda_env_spec
    if not conda or (job.container_img_url and methods == {"APPTAINER"}):
        return ("--image", job.container_img_url) if job.container_img_url else ()
    if not conda.is_file:
        raise WorkflowError(f"`conda:` of rule {job.name} must be a file, since agents lack your environments")
    path = conda.file.get_path_or_uri(secret_free=True)
    stem = os.path.splitext(path)[0]
    if os.path.exists(f"{stem}.post-deploy.sh"):
        raise WorkflowError(f"{stem}.post-deploy.sh is not supported; use a container for rule {job.name}")
    pins = f"{stem}.linux-{os.uname().machine.removeprefix('x86_')}.pin.txt"
    # A `pip:` section can name files next to the original.
    local = next(filter(os.path.exists, [pins, path]), None)
    return "--conda", str(local or workflow.sourcecache.get_path(conda.file))


@functools.cache
def digest(workflow_id: int, flag: str, value: str) -> str:
    """Return a digest of the software's definition. It is read once for each run, as the software is resolved once."""
    if flag == "--conda":
        text = Path(value).read_text()
        files = (Path(value).parent / name for name in _PIP_FILE.findall(text))
        parts = [text, *(file.read_text() for file in files if file.is_file())]
    else:
        parts = [value, os.path.isfile(value) and os.stat(value).st_mtime_ns]
    return hashlib.sha256(repr(parts).encode()).hexdigest()


@functools.cache
def track_changes() -> None:
    """Extend Snakemake's `software-env` trigger, which covers only what Snakemake itself deploys, and has no hook."""
    original = PersistenceBase._software_stack_hash

    def software_stack_hash(persistence: Any, job: Any) -> str:
        workflow = job.dag.workflow
        # In a dry run, `job.is_local` holds for every job.
        is_ours = workflow.executor_plugin.name in ("forge", "dryrun", "touch")
        try:
            software = wanted(job) if is_ours and job.rule.name not in workflow._localrules else ()
        except WorkflowError:  # It is reported if the job has to run.
            software = ()
        return digest(id(workflow), *software) if software else original(persistence, job)

    PersistenceBase._software_stack_hash = software_stack_hash
