"""Starts Snakemake on an agent. This file travels with the task, followed by a call of `main`.

The Snakefile is read again there, among other files, so its globs and checkpoints would give other results. The values
that the client has worked out therefore replace them. An ellipsis stands for a value that could not be sent.
"""

import collections  # noqa: F401  The call of `main` uses it.
import datetime  # noqa: F401
import io
import json
import os
import pathlib
import sys
from typing import Any

import snakemake.cli
from snakemake import rules
from snakemake.io import IOFile, is_flagged
from snakemake.sourcecache import SourceCache
from snakemake.workflow import Workflow
from snakemake_interface_executor_plugins.utils import TargetSpec


def main(jobs: dict[Any, dict[str, Any]], has_conda: bool) -> None:
    """`jobs` has the values of each job, by its rule's name and its sorted wildcards."""
    # Snakemake runs a script with its own interpreter, which may not be that of the rule's environment.
    own = os.path.join(os.environ.get("CONDA_PREFIX", ""), "bin", "python")
    sys.executable = own if has_conda and os.path.exists(own) else sys.executable
    for part in ("input", "output", "log", "params"):
        _override(part, jobs)
    # Snakemake's own parser splits a wildcard at its commas, and strips its quotes.
    targets = [TargetSpec(rule, job["wildcards"]) for (rule, *_), job in jobs.items()]
    snakemake.cli.parse_target_jobs_cli_args = lambda _arguments: targets
    _read_snakefile_from(sys.argv.pop(1))
    _pin_snakefiles()
    snakemake.cli.main()


def _pin_snakefiles() -> None:
    """Have Snakemake read the Snakefiles as they were when the run began, even if they have been edited since."""
    top = pathlib.Path(__file__).parent
    sent = json.loads((top / ".forge-snakefiles.json").read_text())
    texts = {os.path.realpath(top / place): text for place, text in sent.items()}
    original = SourceCache.open

    def open_source(cache: Any, file: Any, mode: str = "r") -> Any:
        path = os.path.realpath(file.get_path_or_uri(secret_free=True))
        return io.StringIO(texts[path]) if path in texts and mode == "r" else original(cache, file, mode)

    SourceCache.open = open_source


def _read_snakefile_from(start: str) -> None:
    """Resolve the paths that precede a `workdir:` against the folder `start`, as the client did."""
    workdir = os.getcwd()
    original = Workflow.include

    def include(workflow: Any, *args: Any, **kwargs: Any) -> None:
        Workflow.include = original
        if os.path.isdir(start):
            os.chdir(start)
        original(workflow, *args, **kwargs)
        os.chdir(workdir)

    Workflow.include = include
    Workflow.workdir = lambda _workflow, _path: os.chdir(workdir)


def _override(part: str, jobs: dict[Any, dict[str, Any]]) -> None:
    original = getattr(rules.Rule, f"expand_{part}")
    kind = {"input": rules.InputFiles, "output": rules.OutputFiles, "log": rules.Log, "params": rules.Params}[part]

    def expand(rule: Any, wildcards: dict[str, str], *args: Any, **kwargs: Any) -> Any:
        if not (job := jobs.get((rule.name, *sorted(wildcards.items())))):
            return original(rule, wildcards, *args, **kwargs)
        rule.shadow_depth = None  # The task's folder serves that purpose.
        rule.run_func.__globals__.update(job["globals"])
        values, names = job[part]
        try:
            own = original(rule, wildcards, *args, **kwargs)
        except Exception:
            if any(value is ... for value in values):
                raise
            own = []
        own = own[0] if isinstance(own, tuple) else own
        if part == "params":
            items = kind(own[at] if value is ... else value for at, value in enumerate(values))
        else:
            flagged = {str(file): file for file in own}
            sources = (file for file in own if is_flagged(file, "sourcecache_entry"))
            items = kind(next(sources) if path is ... else flagged.get(path, IOFile(path, rule)) for path in values)
        items._take_names(names)
        if part in ("log", "params"):
            return items if part == "log" else (items, [])
        patterns = {file: file for file in items}
        return (items, patterns) if part == "output" else (items, patterns, {}, False)

    setattr(rules.Rule, f"expand_{part}", expand)
