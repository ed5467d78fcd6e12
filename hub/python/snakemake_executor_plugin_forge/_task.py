"""Turns a job or a group of jobs into the files and options of one task.

A plain ``shell:`` rule runs as it is, so that its image or agent needs no Python. Any other job starts Snakemake there.
"""

import glob
import hashlib
import itertools
import json
import os
import re
import shlex
import shutil
from collections.abc import Iterable
from pathlib import Path
from typing import Any

from snakemake.io import is_flagged
from snakemake.logging import logger
from snakemake.shell import shell
from snakemake_interface_common.exceptions import WorkflowError

from forge_hub.files import _changes, _saving
from forge_hub.files._private import IGNORE_FILE, NAMED_MAX, InputFilter, well_known
from forge_hub.transport._transport import Transport

from . import _returns, _software
from ._folder import Folder, contents, scripts, stage_placeholders, stamp, start_folder
from ._forge import Options, warn
from ._layout import TOP, Layout, Volume, is_within_any, shell_word
from ._values import program
from ._variables import Variables

#: The least memory for Bash, and for Snakemake. A rule's own figure does not include them.
MEMORY_MB_MIN = {False: 64, True: 512}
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
        self._products = set(map(os.path.abspath, products))
        self._protected: set[str] = set()
        sources = (path for path in folder.sources - self._products if not self._layout.is_in_place(path))
        self._named = {*map(os.path.abspath, inputs), *sources} - {os.getcwd()}
        volumes = (os.path.abspath(volume.partition(":")[0]) for volume in options.volumes)
        given = (os.path.abspath(path) for value in options.inputs for path in glob.glob(value.rpartition("=")[2]))
        skipped = {*filter(os.path.isdir, self._named), *self._products, *volumes, *given}
        self._selected, left_out = folder.select(self._members, self._layout, skipped)
        self._sent = {path: stamp(path) for path in self._selected | contents(self._named)}
        self._unsent = {path: reason for path, reason in sorted(left_out.items()) if path not in self._sent}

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
        record = json.loads((self._record / "sent.json").read_text())
        if is_forced or record["fingerprint"] != self._fingerprint():
            return False
        for path, version in sorted(record["sent"].items() ^ self._sent.items()):
            # Snakemake itself creates and removes products, and folders.
            is_in_both = path in record["sent"] and path in self._sent
            is_expected = not is_in_both and (not version or is_within_any(path, self._folder.products))
            if not is_expected and not _is_snakemake_log(path):
                logger.info(f"{self.name} runs again, because `{os.path.relpath(path)}` has changed")
                return False
        if self._layout.volume:
            # Its outputs are the only copy, and may have been deleted since.
            outputs = (path for path in self._job.output if not is_flagged(path, "touch"))
            return not has_ended or all(map(os.path.lexists, outputs))
        self._remove_outputs()
        return True

    def _fingerprint(self) -> str:
        """Return a digest of everything whose change would make Snakemake run a finished job again."""
        declared = {os.path.abspath(path) for path in self._job.input if not is_flagged(path, "sourcecache_entry")}
        for value in self.options.inputs:
            declared.update(map(os.path.abspath, glob.glob(value.partition("=")[0], recursive=True)))
        return _digest(
            [
                [_shell_command(member) or member.rule.run_func_src for member in self._members],
                [stamp(path) for path in sorted(scripts(member.rule for member in self._members))],
                self.needs_snakemake and [self._program(), self._workflow.config],
                self.software and _software.digest(id(self._workflow), *self.software),
                [(path, stamp(path)) for path in sorted(contents(declared - {os.getcwd()}))],
                [(name, os.environ[name]) for name in sorted({*self._workflow.envvars, *self._variables})],
                [sorted(self._products), self._layout.place(".")],
            ]
        )

    def prepare(self, group: str, spawn_command: str) -> list[str]:
        """Remove the job's old outputs, stage its files, and return the arguments of `forge run` but the software."""
        self._remove_outputs()
        shutil.rmtree(self._record, ignore_errors=True)
        # An input folder may have had some of those outputs.
        self._sent = {path: version for path, version in self._sent.items() if os.path.exists(path)}
        files = self._folder.stage(self._record / "stage", self._layout, self._selected, self._sent)
        own = self._record / "stage/own"
        stage_placeholders(own, self._layout, self._unsent)
        if self.needs_snakemake:
            (own / ".forge-main.py").write_text(self._program())
            snakefiles = {self._layout.place(path): text for path, text in self._folder.snakefiles.items()}
            (own / ".forge-snakefiles.json").write_text(json.dumps(snakefiles))
        body = self._snakemake_body(spawn_command) if self.needs_snakemake else self._shell_body()
        (own / ".forge-task.sh").write_text(self._script(body))
        record = {"fingerprint": self._fingerprint(), "sent": self._sent}
        (self._record / "sent.json").write_text(json.dumps(record))
        return [
            *files,
            f"--set=client={json.dumps(self._layout.client_paths(self._folder.roots))}",
            *(f"--env={name}" for name in self._variables if name not in self._exports),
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

    def _script(self, body: str) -> str:
        layout = self._layout
        if before := self._workflow.remote_execution_settings.precommand:
            body = f"{before} || exit\n{body}"
        body = "\n".join([*self._exports.values(), body])
        texts = {"body": body, "workdir": layout.place("."), "volume": layout.volume.name if layout.volume else ""}
        lists = {
            "stale": self._removed_outputs(),
            "products": sorted(self._products),
            "updated": sorted(self._products & self._named),
        }
        lines = [f"{name}={shlex.quote(text)}" for name, text in texts.items()]
        lines += [f"{name}=({shlex.join(map(layout.place, paths))})" for name, paths in lists.items()]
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
        return _SNAKEMAKE.format(arguments=" ".join(map(shell_word, arguments)))

    def _shell_body(self) -> str:
        name = os.path.basename(self._job.resources.get("shell_exec") or shell.get_executable() or "bash")
        command = f"{shell._get_process_prefix(name)} {_shell_command(self._job)} {shell._process_suffix}"
        # `resources.tmpdir` is `<TBD>` until a job has reached its machine.
        command = self._relocate(command).replace("<TBD>", "@FORGE_TMPDIR@")
        return f'echo {shlex.quote(command)} > "$TMPDIR/.forge-rule.sh"\n{name} "$TMPDIR/.forge-rule.sh"'

    def collect(self, row: dict[str, Any], hub: Transport, job_id: str, failure: str | None) -> None:
        """Save the files that have come back, and raise the job's `failure` or any that this causes."""
        returned = _changes.read(hub, f"/v1/jobs/{job_id}", "strict")
        changes = self._by_local_path(returned.files)
        for message in sorted(self._protected)[:NAMED_MAX]:
            warn(message)
        removed = self._by_local_path(returned.removed)
        if failure:
            # After a failure, Snakemake expects an `update()` folder to be as it was.
            removed = {path: entry for path, entry in removed.items() if not is_within_any(path, self._products)}
        _returns.remove(removed, self._folder, self._products)
        refused = _returns.save(hub, changes, self._folder, {*self._sent, *self._named}, self._products)
        shutil.rmtree(self._record)
        if deleted := list(filter(os.path.exists, map(self._layout.local, row.get("deleted", ())))):
            logger.info(f"Deleted by {self.name}, but kept here: {_first(list(map(os.path.relpath, deleted)))}")
        problems = [failure] if failure else []
        if returned.has_unlisted_deletions:
            problems.append(_changes.UNLISTED)
        if refused:
            fix = "list such a file under `output:`, or discard it with `shadow:` or in a .forgeignore"
            problems.append(f"undeclared changes were not applied: {_first(refused)}; {fix}")
        if failure and self._unsent:
            unsent = _first([f"{os.path.relpath(path)!r} ({reason})" for path, reason in self._unsent.items()])
            problems.append(
                f"these files were not sent: {unsent}; a rule that needs one of them has to list it under `input:`"
            )
        if problems:
            raise WorkflowError("\n".join(problems))

    def _by_local_path(self, entries: Iterable[_saving.Entry]) -> dict[str, _saving.Entry]:
        """Return the entries that are not discarded, with absolute paths for them and for the targets of links."""
        ignored = InputFilter()
        found: dict[str, _saving.Entry] = {}
        for entry in entries:
            if not self._is_discarded(path := self._layout.local(entry["path"]), ignored):
                target = entry["target"] and self._layout.local(_saving.target_of(entry["path"], entry))
                found[path] = {**entry, "target": target}
        return found

    def _is_discarded(self, path: str, ignored: InputFilter) -> bool:
        """Return whether an undeclared change is private, ignored or gone with a local run's shadow directory."""
        steps = [Path(path), *Path(path).parents]
        unnamed = list(itertools.takewhile(lambda step: str(step) not in self._products, steps))
        is_product = unnamed != steps
        for step in unnamed if is_product else self._folder.steps(path):
            if reason := well_known(step):
                self._protected.add(
                    f"not saving `{os.path.relpath(step)}` ({reason}); to save it, name it as an output"
                )
                return True
            if not is_product and (step.name.startswith(".snakemake") or ignored.check_name(step) == IGNORE_FILE):
                return True
        if is_product:
            return False
        if None in self._shadows:
            return False
        # A shallow shadow directory links to the top-level folders, so files written in those are kept.
        return not ("shallow" in self._shadows and os.path.isdir(os.path.relpath(path).split("/")[0]))


def _first(items: list[str]) -> str:
    more = f" and {len(items) - NAMED_MAX} more" if len(items) > NAMED_MAX else ""
    return ", ".join(items[:NAMED_MAX]) + more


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
