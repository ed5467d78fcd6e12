"""Turns a job or a group of jobs into the files and options of one task.

A plain ``shell:`` rule runs as it is, so that its image or agent needs only Bash. Any other job starts Snakemake there.
"""

from __future__ import annotations

import os
import re
import shlex
import shutil
from collections.abc import Callable, Iterable, Iterator
from pathlib import Path
from typing import Any

from snakemake.io import is_flagged
from snakemake.shell import shell
from snakemake_interface_common.exceptions import WorkflowError

from forge_hub import ForgeError
from forge_hub._private import IGNORE_FILE, InputFilter

from ._values import HERE, program

#: The least memory for Bash, and for Snakemake. A rule's own figure does not include them.
MEMORY_MB_MIN = {False: 64, True: 512}
#: The folder in which a task leaves its products, by number. They may be too many to be declared one by one.
PRODUCTS = "forge-products"
#: The folder that has the files from outside the working directory, under their absolute paths.
OUTSIDE = "forge-root"
#: So many logs are declared as outputs of their own, which come back even if the task is killed.
LOGS_MAX = 16

_SCRIPT = """exec >&2
mkdir -p -- {folders} || exit
( {body}
)
code=$? number=0
for path in {products}; do
    [ ! -e "$path" ] || cp -RLl -- "$path" {kept}/$number 2> /dev/null ||
        {{ rm -rf {kept}/$number; cp -RL -- "$path" {kept}/$number; }} || code=1
    number=$((number + 1))
done
exit $code
"""
_SNAKEMAKE = """for python in $(type -ap python3); do
    "$python" -c 'import importlib.util; exit(not importlib.util.find_spec("snakemake"))' && exec "$python" {arguments}
done
echo 'This job is not a plain shell command, so it needs Snakemake in its image or on the agent.'
exit 127"""


class Task:
    """One attempt at a job. Its inputs and outputs are staged in `folder`."""

    COMMAND = ("bash", ".forge-task.sh")

    def __init__(self, job: Any, folder: Path, options: str | None) -> None:
        self._job, self._folder, self._workflow = job, folder, job.dag.workflow
        self._members = list(job) if job.is_group() else [job]
        self._given = shlex.split(f"{options or ''} {job.resources.get('forge_options', '')}")
        self.needs_snakemake = bool(job.is_group() or not job.is_shell or job.benchmark)
        products = [path for member in self._members for path in member.products()]
        self._products = self._travelling(products)
        self._logs = self._travelling(path for member in self._members for path in member.log)
        self._declared = [path for path in self._logs if re.fullmatch(r"[\w./-]+", place(path))][:LOGS_MAX]
        self._numbered = [path for path in self._products if path not in self._declared]
        self._inputs = self._travelling([*job.input, *(path for path in products if is_flagged(path, "update"))])

    def _travelling(self, paths: Iterable[Any]) -> list[str]:
        """Return the paths that have to be copied. For a job with a volume, absolute ones are taken to be on it."""
        has_volume, found = any(word.startswith("--volume") for word in self._given), []
        for path in paths:
            if path.is_storage:
                raise WorkflowError(f"{path} belongs to a storage plugin; copy it in a rule with `localrule: True`")
            is_outside = place(path).startswith(OUTSIDE)
            if is_flagged(path, "pipe") or (has_volume and is_outside):
                continue
            if self.needs_snakemake and is_flagged(path, "sourcecache_entry"):
                continue
            if self.needs_snakemake and is_outside:
                raise WorkflowError(f"{path} is outside the working directory; link to it from there, or use a volume")
            found.append(str(path))
        return found

    def software(self) -> tuple[str, ...]:
        """Return the flag and the value that name the job's software, if it has any."""
        first, *others = {self._software_of(member) for member in self._members}
        if others:
            raise WorkflowError("the rules of a group must have the same `conda:` or `container:`")
        return first

    def _software_of(self, job: Any) -> tuple[str, ...]:
        methods = {method.name for method in self._workflow.deployment_settings.deployment_method}
        if (conda := job.conda_env_spec) and not (job.container_img_url and methods == {"APPTAINER"}):
            if not conda.is_file:
                raise WorkflowError(f"`conda:` of rule {job.name} must be a file, since agents lack your environments")
            stem = os.path.splitext(conda.file.get_path_or_uri(secret_free=True))[0]
            if os.path.exists(f"{stem}.post-deploy.sh"):
                raise WorkflowError(f"{stem}.post-deploy.sh is not supported; use a container for rule {job.name}")
            pins = f"{stem}.linux-{os.uname().machine.removeprefix('x86_')}.pin.txt"
            return "--conda", pins if os.path.exists(pins) else str(self._workflow.sourcecache.get_path(conda.file))
        return ("--image", job.container_img_url) if job.container_img_url else ()

    def options(self, group: str) -> Iterator[str]:
        """Yield the options of `forge run`, other than the software."""
        job, known = self._job, {name: value for name, value in self._job.resources.items() if isinstance(value, int)}
        wildcards = {} if job.is_group() else job.wildcards_dict
        own = {"--name": " ".join([job.name, *wildcards.values()])[:60], "--cpus": str(max(job.threads, 1))}
        own["--group"] = group
        if "mem_mb" in known:
            own["--memory"] = f"{max(known['mem_mb'], MEMORY_MB_MIN[self.needs_snakemake])}MB"
        if known.get("disk_mb") and any(map(self._declares_disk, self._members)):
            own["--disk"] = f"{known['disk_mb']}MB"
        if known.get("runtime"):
            own["--time-limit"] = f"{known['runtime']}m"
        # Snakemake rounds a float, so a share of a GPU has to be a string.
        if (gpus := job.resources.get("gpu")) and gpus != "0":
            own["--gpu"] = f"{job.resources.get('gpu_model', 'any')}:{gpus}"
        given = {word.partition("=")[0] for word in self._given}
        yield from (f"{flag}={value}" for flag, value in own.items() if flag not in given)
        yield from (
            f"--writable-input={self._folder / 'in'}=.",
            f"--save={self._folder / 'out'}",
            f"--output={PRODUCTS}",
        )
        yield from (f"--optional-output={place(path)}" for path in self._declared)
        yield from self._given

    def _declares_disk(self, job: Any) -> bool:
        """Snakemake's default is a guess, which is too low for a limit or too high for a reservation."""
        default = self._workflow.resource_settings._parsed_default_resources.get("disk")
        return any(name.startswith("disk") and own.raw != default.raw for name, own in job.rule.resources.items())

    def prepare(self, sources: list[str], arguments: list[str]) -> list[str]:
        """Remove the job's old outputs, and stage its script and its inputs. `arguments` are those of Snakemake.

        Return the options for the inputs that are not staged.
        """
        for member in self._members:
            member.rule.shadow_depth = None  # The task's folder serves that purpose.
            self._workflow.async_run(member.prepare() if member is self._job else member.remove_existing_output())
        (staged := self._folder / "in").mkdir()
        try:
            options = [f"--writable-input={value}" for value in _stage([*sources, *self._inputs], staged)]
        except ForgeError as error:
            raise WorkflowError(str(error)) from error
        if self.needs_snakemake:
            (staged / ".forge-main.py").write_text(
                program(self._members, "--conda" in self.software(), self._relocator())
            )
            body = _SNAKEMAKE.format(arguments=shlex.join([".forge-main.py", *arguments]))
        else:
            body = self._shell_body()
        products = [place(path) for path in self._numbered]
        folders = shlex.join(sorted({PRODUCTS, *(os.path.dirname(place(path)) or "." for path in self._products)}))
        before = self._workflow.remote_execution_settings.precommand
        body = f"{before} || exit\n{body}" if before else body
        script = _SCRIPT.format(folders=folders, body=body, products=shlex.join(products), kept=PRODUCTS)
        (staged / self.COMMAND[1]).write_text(script)
        return options

    def _relocator(self) -> Callable[[str], str]:
        """Return a function that replaces the folders of the job's files in a text."""
        folders = {os.getcwd(), self._workflow.basedir, *map(os.path.dirname, [*self._inputs, *self._products])}
        moved = sorted((folder for folder in folders if folder.startswith(("/", ".."))), key=len, reverse=True)
        # A path may follow a flag directly, as in `-I/usr/include`.
        pattern = re.compile(rf"(?:(?<![\w./])|(?<=\s-\w))(?:{'|'.join(map(re.escape, moved))})(?![\w.-])")
        return lambda text: pattern.sub(lambda match: os.path.normpath(f"{HERE}/{place(match[0])}"), text)

    def _shell_body(self) -> str:
        name = os.path.basename(self._job.resources.get("shell_exec") or shell.get_executable() or "bash")
        command = f"{shell._get_process_prefix(name)} {self._job.shellcmd} {shell._process_suffix}"
        # That is what `resources.tmpdir` is until a job has reached its machine.
        command = self._relocator()(command).replace("<TBD>", HERE)
        return f'text={shlex.quote(command)}\necho "${{text//{HERE}/$PWD}}" > .forge-rule.sh\n{name} .forge-rule.sh'

    def collect(self) -> None:
        """Move the outputs and logs that have come back to their places."""
        out = self._folder / "out"
        # Once it has been moved, a link could lead to any of the user's files. The task's script leaves none.
        if any(path.is_symlink() for path in out.rglob("*")):
            raise WorkflowError("the task has returned a symbolic link in place of an output or a log")
        returned = {path: out / PRODUCTS / str(number) for number, path in enumerate(self._numbered)}
        for path, saved in sorted((returned | {path: out / place(path) for path in self._declared}).items()):
            if not saved.exists():
                continue
            os.makedirs(os.path.dirname(path) or ".", exist_ok=True)
            if path not in self._logs:
                shutil.rmtree(path, ignore_errors=True)
            if saved.is_dir():
                shutil.copytree(saved, path, copy_function=shutil.move, dirs_exist_ok=True)
            else:
                shutil.move(saved, path)
            os.utime(path)  # The agent's clock may be behind.
        shutil.rmtree(self._folder)


def _stage(paths: list[str], staged: Path) -> Iterator[str]:
    """Link inputs into a folder, since a command line cannot hold them all, and yield those that it has to name.

    These are the private files, which `staged` would leave out, and the folders, to which a `.forgeignore` may apply.
    """
    # The workflow has named every staged file, so its `.forgeignore` does not apply to them.
    (staged.parent / IGNORE_FILE).write_text("!*\n")
    private = InputFilter()

    def provides(folder: Path, path: Path) -> bool:
        return all(private.admits(step, folder) for step in (path, *path.parents) if folder in step.parents)

    folders: set[Path] = set()
    # A folder comes before its files.
    for path in sorted({Path(os.path.abspath(path)) for path in paths if os.path.exists(path)} - {Path.cwd()}):
        name = place(str(path))
        is_outside = name.startswith(OUTSIDE)
        around = [each for each in path.parents if each in folders and (is_outside or Path.cwd() in each.parents)]
        if any(provides(folder, path) for folder in around):
            continue
        if path.is_dir():
            folders.add(path)
        # These characters have a meaning in `PATH=NAME`.
        can_be_named = not (is_outside and re.search("[={]", name))
        if not (can_be_named and path.is_dir()) and not (link := staged / name).exists():
            link.parent.mkdir(parents=True, exist_ok=True)
            link.symlink_to(path)
        if can_be_named and (path.is_dir() or not provides(staged, staged / name)):
            yield f"{path}={name}" if is_outside else name


def place(path: str) -> str:
    """Return where a file is in the task's working directory."""
    relative = os.path.relpath(path)
    return OUTSIDE + os.path.abspath(path) if relative.split("/")[0] == ".." else relative
