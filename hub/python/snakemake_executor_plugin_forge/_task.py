"""Turns a job or a group of jobs into the files and options of one task.

A plain ``shell:`` rule runs as it is, so that its image or agent needs no Python. Any other job starts Snakemake there.
"""

from __future__ import annotations

import glob
import hashlib
import json
import os
import re
import shlex
import shutil
from collections.abc import Iterable
from pathlib import Path
from typing import Any

from snakemake.io import is_flagged
from snakemake.shell import shell
from snakemake_interface_common.exceptions import WorkflowError

from . import _software
from ._folder import Folder, Selection, describe, scripts, start_folder
from ._forge import Options, warn
from ._layout import TOP, Layout, Volume
from ._returns import CONFLICT, LOCK, PRODUCTS, Changes, Returns
from ._staging import Stage, links, stamp, stamps
from ._values import program
from ._variables import Variables

#: The least memory for Bash, and for Snakemake. A rule's own figure does not include them.
MEMORY_MB_MIN = {False: 64, True: 512}
#: Maximum number of logs that are declared as separate outputs, which come back even if the task is killed.
LOGS_MAX = 16
#: How much of a file is searched for Snakemake's first message.
LOG_START_BYTES = 1 << 16
#: The options of a spawned Snakemake that describe this machine, and those that name files which travel.
_LOCAL_OPTIONS = {"--deployment-method", "--directory", "--shared-fs-usage"}
_FILE_OPTIONS = {"--snakefile", "--configfiles"}

_SNAKEMAKE = """for python in $(type -ap python3); do
    "$python" -c 'import importlib.util; exit(not importlib.util.find_spec("snakemake"))' && exec "$python" {arguments}
done
echo 'This job is not a plain shell command, so it needs Snakemake in its image or on the agent.'
exit 127"""


class Task:
    """One attempt at a job. Until its files are back, it has a record below `state`, for a restarted Snakemake."""

    def __init__(
        self, job: Any, options: Options, folder: Folder, variables: Variables, volume: Volume | None, state: Path
    ) -> None:
        self._job = job
        self._workflow = job.dag.workflow
        self._members = sorted(job, key=_identity) if job.is_group() else [job]
        self._folder = folder
        self._state = state
        self._record = state / "jobs" / _digest(list(map(_identity, self._members)))
        self.receipt = self._record / "job.json"
        self.options = options
        self.name = " ".join([job.name, *([] if job.is_group() else job.wildcards_dict.values())])[:60]
        self.needs_snakemake = bool(job.is_group() or not job.is_shell or job.benchmark)
        self.software, *others = {_software.wanted(member) for member in self._members}
        if others:
            raise WorkflowError("the rules of a group must have the same `conda:` or `container:`")

        # The task's folder serves as the shadow directory.
        self._shadows = {member.rule.shadow_depth for member in self._members}
        self._layout = Layout(folder.sources, None if any(self._shadows) else volume)
        declared = [path for member in self._members for path in member.products()]
        products = self._travelling(declared)
        inputs = self._travelling([*job.input, *(path for path in declared if is_flagged(path, "update"))])
        self._relocate = self._layout.relocator([*folder.roots, *map(os.path.dirname, [*inputs, *products])])
        self._variables = variables.values
        self._exports = variables.exports(self._relocate)
        self._inputs = set(map(os.path.abspath, inputs))
        self._products = set(map(os.path.abspath, products))
        self._logs = self._products & {os.path.abspath(path) for member in self._members for path in member.log}
        plain_logs = (path for path in self._logs if re.fullmatch(r"\w[\w./-]*", self._layout.place(path)))
        self._named_logs = sorted(plain_logs)[:LOGS_MAX]
        self._numbered = sorted(self._products.difference(self._named_logs))

    def _travelling(self, paths: Iterable[Any]) -> list[str]:
        """Return the paths that have to be copied. For a job with a volume, outside ones are taken to be on it."""
        found = []
        for path in paths:
            if path.is_storage:
                raise WorkflowError(f"{path} belongs to a storage plugin; copy it in a rule with `localrule: True`")
            if is_flagged(path, "sourcecache_entry"):
                stays = self.needs_snakemake
            else:
                stays = self.options.volumes and not self._folder.contains(os.path.abspath(path))
            is_stream = is_flagged(path, "pipe") or is_flagged(path, "service") or path == os.devnull
            if not (stays or is_stream or self._layout.is_in_place(path)):
                found.append(str(path))
        return found

    def resume(self, has_ended: bool) -> bool:
        """Return whether the recorded job did what this one would, and if so, prepare for its files."""
        dag = self._job.dag
        is_forced = any(member.rule in dag.forcerules for member in self._members)
        if is_forced or self._read_record()["fingerprint"] != self._fingerprint() or self._has_outdated_files():
            return False
        if self._layout.volume:
            # Its outputs are the only copy, and may have been deleted since.
            outputs = (path for path in self._job.output if not is_flagged(path, "touch"))
            return not has_ended or all(map(os.path.lexists, outputs))
        self._remove_outputs()
        return True

    def _has_outdated_files(self) -> bool:
        """Return whether the job would now be sent different files, and if so, name one in a warning."""
        record = self._read_record()
        for path in [*self._changed_files(record), *self._new_files(record)]:
            if not _is_snakemake_log(path):
                warn(f"{self.name} runs again, because `{os.path.relpath(path)}` has changed since it was submitted")
                return True
        return False

    def _changed_files(self, record: dict[str, Any]) -> list[str]:
        """Return the sent files that have changed or are gone, except the products that Snakemake removes."""
        sent = record["sent"]
        current = dict(stamps(sent))
        removed = (sent.keys() - current.keys()) & self._folder.products
        return sorted(path for path in sent.keys() - removed - self._products if current.get(path) != sent[path])

    def _new_files(self, record: dict[str, Any]) -> list[str]:
        """Return the paths that have appeared in the workflow's folder, except the products of its jobs."""
        selection = self._select(self._folder.products)
        unsent = {*selection.files, *selection.excess} - record["sent"].keys()
        excess = set(map(Path, record["excess"]))
        return sorted(path for path in unsent if excess.isdisjoint([Path(path), *Path(path).parents]))

    def _fingerprint(self) -> str:
        """Return a digest of everything whose change would make Snakemake run a finished job again."""
        declared = {os.path.abspath(path) for path in self._job.input if not is_flagged(path, "sourcecache_entry")}
        for value in self.options.inputs:
            declared.update(map(os.path.abspath, glob.glob(value.partition("=")[0], recursive=True)))
        return _digest(
            [
                self._code(),
                self.needs_snakemake and [self._program(), self._workflow.config],
                self.software and _software.digest(id(self._workflow), *self.software),
                sorted(stamps(declared - {os.getcwd()})),
                [(name, os.environ[name]) for name in sorted({*self._workflow.envvars, *self._variables})],
                [self._numbered, self._named_logs, self._layout.place(".")],
            ]
        )

    def _code(self) -> str:
        texts = [_shell_command(member) or member.rule.run_func_src or "" for member in self._members]
        files = sorted(scripts(member.rule for member in self._members))
        return "\n".join([*texts, *(Path(file).read_text(errors="replace") for file in files)])

    def _read_record(self) -> dict[str, Any]:
        return json.loads((self._record / "sent.json").read_text())

    def prepare(self, group: str, spawn_command: str) -> list[str]:
        """Remove the job's old outputs, stage its files, and return the arguments of `forge run` but the software."""
        self._remove_outputs()
        shutil.rmtree(self._record, ignore_errors=True)
        stage = Stage(self._record / "stage", self._layout)
        selection = self._select(self._products)
        sent, left_out = self._stage_files(stage, selection)
        if self.needs_snakemake:
            (stage.own / ".forge-main.py").write_text(self._program())
            snakefiles = {self._layout.place(path): text for path, text in self._folder.snakefiles.items()}
            (stage.own / ".forge-snakefiles.json").write_text(json.dumps(snakefiles))
        body = self._snakemake_body(spawn_command) if self.needs_snakemake else self._shell_body()
        (stage.own / ".forge-task.sh").write_text(self._script(body, sent))
        record = {"fingerprint": self._fingerprint(), "sent": sent, "excess": selection.excess, "left_out": left_out}
        (self._record / "sent.json").write_text(json.dumps(record))
        return [
            *stage.options(),
            *(f"--env={name}" for name in self._variables if name not in self._exports),
            f"--output={PRODUCTS}",
            *(f"--optional-output={self._layout.place(path)}" for path in self._named_logs),
            *self.options.with_defaults({"--name": self.name, "--group": group, **self._resources()}),
            *("--", "bash", ".forge-task.sh"),
        ]

    def unstage(self) -> None:
        shutil.rmtree(self._record / "stage", ignore_errors=True)

    def _remove_outputs(self) -> None:
        for member in self._members:
            shadow_depth = member.rule.shadow_depth
            member.rule.shadow_depth = None
            try:
                self._workflow.async_run(member.prepare() if member is self._job else member.remove_existing_output())
            finally:
                member.rule.shadow_depth = shadow_depth

    def _named(self) -> set[str]:
        """Return the inputs and the sources, which are sent whatever their size."""
        sources = {path for path in self._folder.sources - self._products if not self._layout.is_in_place(path)}
        return (self._inputs | sources) - {os.getcwd()}

    def _given(self) -> list[str]:
        """Return the paths that the user's own `--input` options fill."""
        return [os.path.abspath(path) for value in self.options.inputs for path in glob.glob(value.rpartition("=")[2])]

    def _select(self, products: set[str]) -> Selection:
        """Return what the job gets of the workflow's folder, without these products."""
        volumes = [os.path.abspath(volume.partition(":")[0]) for volume in self.options.volumes]
        skipped = {*filter(os.path.isdir, self._named()), *self._given(), *volumes}
        return self._folder.select(
            self._members, lambda path: path in products or path in skipped or self._layout.is_in_place(path)
        )

    def _stage_files(self, stage: Stage, selection: Selection) -> tuple[dict[str, str], str | None]:
        """Return the stamps of the files that are sent, and a sentence about those that are not."""
        named = self._named()
        # The folder's selection does not depend on a job's input files, so that jobs share its upload.
        left_out = {path: reason for path, reason in selection.left_out.items() if path not in named}
        self._folder.report(left_out)
        stage.add_undeclared(selection, self._folder, [*named, *self._products, *self._given(), os.getcwd()])
        stage.add_declared(named - selection.files.keys())
        sent = dict(stamps(named)) | {path: stamp(status) for path, status in selection.files.items()}
        return sent, self._folder.explain(left_out) if left_out else None

    def _resources(self) -> dict[str, str]:
        resources = self._job.resources
        known = {name: value for name, value in resources.items() if isinstance(value, int)}
        flags = {"--cpus": str(max(self._job.threads, 1))}
        if "mem_mb" in known:
            flags["--memory"] = f"{max(known['mem_mb'], MEMORY_MB_MIN[self.needs_snakemake])}MB"
        if known.get("disk_mb") and any(map(self._declares_disk, self._members)):
            flags["--disk"] = f"{known['disk_mb']}MB"
        if known.get("runtime"):
            flags["--time-limit"] = f"{known['runtime']}m"
        # Snakemake rounds a float, so a share of a GPU has to be a string.
        if (gpus := resources.get("gpu")) and gpus != "0":
            flags["--gpu"] = f"{resources.get('gpu_model', 'any')}:{gpus}"
        return flags

    def _declares_disk(self, job: Any) -> bool:
        """Return whether the user has set a job's disk space. Snakemake's default is only a guess."""
        default = self._workflow.resource_settings._parsed_default_resources.get("disk")
        return any(name.startswith("disk") and own.raw != default.raw for name, own in job.rule.resources.items())

    def _script(self, body: str, sent: dict[str, str]) -> str:
        layout = self._layout
        if before := self._workflow.remote_execution_settings.precommand:
            body = f"{before} || exit\n{body}"
        body = "\n".join([*self._exports.values(), body])
        texts = {"body": body, "workdir": layout.place("."), "volume": layout.volume.name if layout.volume else ""}
        lists = {
            "stale": self._removed_outputs(),
            "folders": sorted(set(map(os.path.dirname, self._products))),
            "products": self._numbered,
            "logs": self._named_logs,
        }
        lines = [f"{name}={shlex.quote(text)}" for name, text in texts.items()]
        lines += [f"{name}=({shlex.join(map(layout.place, paths))})" for name, paths in lists.items()]
        lines.append(f"links=({shlex.join(links(sent, layout))})")
        return "\n".join([*lines, Path(__file__).with_name("task.sh").read_text()])

    def _removed_outputs(self) -> list[Any]:
        """Return the outputs on the volume that Snakemake has removed. It leaves a folder that is not `directory()`."""
        outputs = (path for member in self._members for path in member.output)
        return [path for path in outputs if self._layout.is_in_place(path) and not os.path.lexists(path)]

    def _program(self) -> str:
        return program(self._members, "--conda" in self.software, self._relocate)

    def _snakemake_body(self, spawn_command: str) -> str:
        """Return the commands with which a Snakemake on the agent runs just this job."""
        arguments = [f"{TOP}/.forge-main.py", self._layout.absolute(start_folder(self._workflow))]
        option = ""
        for word in shlex.split(spawn_command.partition("python -m snakemake")[2]):
            option = word if word.startswith("--") else option
            if option in _FILE_OPTIONS and os.path.exists(word):
                arguments.append(self._layout.absolute(word))
            elif option not in _LOCAL_OPTIONS:
                arguments.append(word)
        # Another process would read the Snakefile without the values that we send.
        arguments += ["--force-use-threads", "--directory=.", "--shared-fs-usage=none"]
        # A rule may derive its threads from `workflow.cores`. Those of a group have to share the task's cores.
        cores = 0 if self._job.is_group() else self._workflow.resource_settings.cores or 0
        threads = max(self._job.threads, 1)
        arguments += [f"--cores={max(cores, threads)}", f"--max-threads={threads}"]
        return _SNAKEMAKE.format(arguments=shlex.join(arguments))

    def _shell_body(self) -> str:
        name = os.path.basename(self._job.resources.get("shell_exec") or shell.get_executable() or "bash")
        command = f"{shell._get_process_prefix(name)} {_shell_command(self._job)} {shell._process_suffix}"
        # `resources.tmpdir` is `<TBD>` until a job has reached its machine.
        command = self._relocate(command).replace("<TBD>", "@FORGE_TMPDIR@")
        return f'echo {shlex.quote(command)} > "$TMPDIR/.forge-rule.sh"\n{name} "$TMPDIR/.forge-rule.sh"'

    def collect(self, job_id: str, saved: Path, failure: str | None) -> None:
        """Move the files that have come back to their places, and raise the job's `failure` or any that this causes."""
        record = self._read_record()
        try:
            refused = self._install(job_id, saved, record["sent"])
        finally:
            shutil.rmtree(self._record)
        problems = [failure] if failure else []
        if refused:
            fix = "list such a file under `output:`, or discard it with `shadow:` or in a .forgeignore"
            if CONFLICT in refused.values():
                fix += "; jobs that share a file have to run one after another"
            problems.append(f"{job_id} made undeclared changes that were not applied: {describe(refused)}; {fix}")
        if failure and record["left_out"]:
            problems.append(record["left_out"])
        if problems:
            raise WorkflowError("\n".join(problems))

    def _install(self, job_id: str, saved: Path, sent: dict[str, str]) -> dict[str, str]:
        """Return why undeclared changes were refused. None of them is applied then, so that the job can run again."""
        changes = Changes.read(saved, self._layout)
        returns = Returns(changes, self._folder, sent, self._inputs | self._products, self._code())
        copies = {path: saved / PRODUCTS / str(number) for number, path in enumerate(self._numbered)}
        copies |= {path: saved / self._layout.place(path) for path in self._named_logs}
        with LOCK:
            paths = {path for path in changes.paths() if not (self._is_shadowed(path) or returns.is_ignored(path))}
            refused = {path: reason for path in paths if (reason := returns.refusal(path))}
            if not refused:
                returns.apply(paths, self._state / "replaced" / job_id)
            for path, copy in sorted(copies.items()):
                if copy.exists() and path not in self._logs:
                    shutil.rmtree(path, ignore_errors=True)
                returns.install(path, copy)
        return refused

    def _is_shadowed(self, path: str) -> bool:
        """Return whether a local run would have discarded an undeclared file with its shadow directory."""
        if None in self._shadows:
            return False
        # A shallow shadow directory links to the top-level folders, so files written in those are kept.
        return not ("shallow" in self._shadows and os.path.isdir(os.path.relpath(path).split("/")[0]))


def _is_snakemake_log(path: str) -> bool:
    """Return whether a file is Snakemake's redirected output, which changes in every run."""
    try:
        if any(os.path.samestat(os.stat(path), os.fstat(stream)) for stream in (1, 2)):
            return True
        with open(path, "rb") as file:
            return b"Building DAG of jobs" in file.read(LOG_START_BYTES)
    except OSError:
        return False


def _shell_command(job: Any) -> str | None:
    """Return a job's shell command with its own module's variables. `job.shellcmd` uses the main Snakefile's."""
    if not (command := job.rule.shellcmd):
        return None
    function = job.rule.run_func
    names = set(re.findall(r"\{(\w+)", command)) - set(function.__code__.co_varnames)
    variables = {name: value for name, value in function.__globals__.items() if name in names}
    return job.format_wildcards(command, **variables)


def _identity(job: Any) -> tuple[str, list[tuple[str, str]]]:
    return job.name, sorted(job.wildcards_dict.items())


def _digest(value: Any) -> str:
    return hashlib.sha256(repr(value).encode()).hexdigest()[:32]
