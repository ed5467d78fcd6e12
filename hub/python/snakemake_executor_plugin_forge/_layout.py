"""Where a task finds each of the user's paths."""

import os
import re
import shlex
from collections.abc import Callable, Iterable
from pathlib import Path
from typing import NamedTuple

from snakemake.logging import logger
from snakemake_interface_common.exceptions import WorkflowError

from ._forge import Forge, Options, warn

#: The folder that has the files from outside the working directory, under their absolute paths.
OUTSIDE = "forge-root"
#: These stand for the task's folder and for the workflow's volume, until `task.sh` knows where they are.
TOP = "@FORGE_TOP@"
VOLUME = "@FORGE_VOLUME@"

#: Prints which of its arguments exists, and whether the working directory above that can be written.
_PROBE = """number=0
for path; do
    if [ -e "$path" ]; then
        [ -w "${path%/.snakemake/*}" ] && writable=true || writable=false
        echo "{\\"number\\": $number, \\"writable\\": $writable}"
        break
    fi
    number=$((number + 1))
done"""


def shell_word(text: str) -> str:
    """Quote a word for a task's shell, which expands `TOP` and `VOLUME` in it even if their paths have spaces."""
    parts = filter(None, re.split(f"({TOP}|{VOLUME})", text))
    return "".join(f'"${part.strip("@")}"' if part in (TOP, VOLUME) else shlex.quote(part) for part in parts) or "''"


class Volume(NamedTuple):
    name: str
    #: The volume's path on this machine.
    path: str


def is_within(path: str, folder: str) -> bool:
    """Return whether a normalized path is a folder or lies below it."""
    return path == folder or path.startswith(os.path.join(folder, ""))


def is_within_any(path: str, folders: set[str]) -> bool:
    return not folders.isdisjoint([path, *map(str, Path(path).parents)])


class Layout:
    """Maps local paths to paths in a task's folder.

    That folder is usually the working directory. If some of the `sources` lie elsewhere, as with `--directory`, all
    files go below `OUTSIDE`, so that relative paths still lead from one to another. Files on `volume` stay there.
    """

    def __init__(self, sources: Iterable[str], volume: Volume | None) -> None:
        self._workdir = os.getcwd()
        self._is_nested = not all(is_within(path, self._workdir) for path in sources)
        self.volume = volume

    def is_in_place(self, path: str) -> bool:
        return self.volume is not None and is_within(os.path.abspath(path), self.volume.path)

    def place(self, path: str) -> str:
        path = os.path.abspath(path)
        if self.is_in_place(path):
            return os.path.join(self.volume.name, os.path.relpath(path, self.volume.path))
        if self._is_nested or not is_within(path, self._workdir):
            return OUTSIDE + path
        return path.removeprefix(self._workdir).lstrip("/") or "."

    def local(self, place: str | Path) -> str:
        """Return the absolute path that a place stands for, which may be anywhere."""
        place = os.path.normpath(place)
        if is_within(place, OUTSIDE):
            return os.path.normpath("/" + place.removeprefix(OUTSIDE).lstrip("/"))
        return os.path.abspath(place)

    def absolute(self, path: str) -> str:
        """Return a path on the agent, which starts with `TOP` or `VOLUME`."""
        if self.is_in_place(path):
            return os.path.normpath(f"{VOLUME}/{os.path.relpath(path, self.volume.path)}")
        return os.path.normpath(f"{TOP}/{self.place(path)}")

    def client_paths(self, roots: Iterable[str]) -> dict[str, object]:
        """Return the spec's `client`, with which tasks see the workflow's folders at their own paths."""
        folders = [{"path": root, "input": self.place(root)} for root in sorted(roots) if not self.is_in_place(root)]
        return {"home": str(Path.home()), "folders": folders}

    def relocator(self, folders: Iterable[str]) -> Callable[[str], str]:
        """Return a function that replaces these folders in a text, where the task has them under another path."""
        starts = ("/",) if self._is_nested and not self.volume else ("/", "..")
        moved = {folder for folder in [self._workdir, *folders] if folder.startswith(starts)}
        choices = "|".join(map(re.escape, sorted(moved, key=len, reverse=True)))
        # A path may follow a flag directly, as in `-I/usr/include`.
        pattern = re.compile(rf"(?:(?<![\w./])|(?<=\s-\w))(?:{choices})(?![\w.-])")
        return lambda text: pattern.sub(lambda match: self.absolute(match[0]), text)


def find_volume(forge: Forge, options: Options, group: str, folder: Path) -> Volume | None:
    """Return the writable volume that has the working directory, if any. `folder` is this run's, in `.snakemake`.

    The hub does not know where volumes are, and agents may have them at other paths, so a task looks for `folder`,
    whose name is random.
    """
    names = [volume.removesuffix(":rw") for volume in options.volumes if volume.endswith(":rw")]
    candidates = [Volume(name, str(path)) for name in names for path in (Path.cwd(), *Path.cwd().parents)]
    if not candidates:
        return None
    script = folder / ".forge-probe.sh"
    paths = [f"{name}/{folder.relative_to(path)}" for name, path in candidates]
    script.write_text(f"set -- {shlex.join(paths)}\n{_PROBE}")
    flags = options.with_defaults({"--name": "find the workflow's volume", "--group": group, "--memory": "64MB"})
    job_id = forge.submit([*flags, f"--input={script}={script.name}", "--", "bash", script.name], folder / "probe.json")
    try:
        task, failure = forge.finish(job_id, options)
    except KeyboardInterrupt:
        forge.cancel(job_id, options)
        raise
    if failure:
        raise WorkflowError(failure)
    volume = dict(enumerate(candidates)).get(task["fields"].get("number"))
    if not volume:
        logger.info(
            f"Agents do not find the working directory on the volume {' or '.join(names)}, "
            "so each job's files are copied to its agent and back"
        )
    elif not task["fields"].get("writable"):
        warn(
            f"the working directory on the volume {volume.name} is read-only for tasks, "
            "so each job's files are copied to its agent and back"
        )
        return None
    else:
        logger.info(f"Running in place on the volume {volume.name}")
    return volume
