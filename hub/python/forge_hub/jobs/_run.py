"""`Client.run`, which submits through ``forge run``, so that both read inputs and check commands in the same way."""

from __future__ import annotations

import csv
import json
import os
import shlex
import tempfile
from collections.abc import Iterable, Iterator, Mapping, Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Any

from ..display._progress import Watch
from ..errors import InvalidRequestError, JobError, warn
from ..files._inputs import PathLike, Paths, listed
from ..transport import _program
from ..transport._transport import Transport
from . import _lacks, _options
from ._tasks import TaskCore, TaskJob, TaskTable

if TYPE_CHECKING:
    from typing_extensions import Self, Unpack

#: The options whose flag is not their name.
_FLAGS = {"labels": "label", "regions": "region", "secrets": "secret", "volumes": "volume"}


class CommandCore(TaskCore):
    """Adds the warnings and the hints that apply only to programs."""

    _has_warned_of_checkpoints = False

    def wait(self, watch: Watch) -> None:
        super().wait(watch)
        self.warn_of_discarded()
        if not self._has_warned_of_checkpoints and (warning := self.status.get("resumed", {}).get("warning")):
            self._has_warned_of_checkpoints = True
            warn(warning)

    def error(self) -> JobError:
        error = super().error()
        if self.status["progress"]["failed"]:
            error.fixes[:0] = _lacks.of_command(error.detail, self.status)
        return error


class CommandJob(TaskJob[TaskTable]):
    """A job that runs a program. Its result is the table of its tasks."""

    _core_class = CommandCore

    def add(
        self,
        command: str | Sequence[PathLike],
        *,
        each: Any = None,
        inputs: Paths = (),
        outputs: Paths = (),
        stdout: PathLike | None = None,
        checkpoint: Paths = (),
        **options: Unpack[_options.TaskOptions],
    ) -> range:
        """Add tasks to an open job, and return their numbers. The arguments are those of `Runner.run`.

        The tasks have their own program, parameters and files, and the job's requirements and limits. `options` are
        those that ``forge run --job`` accepts, such as `env`, or a `memory` that names a column.

        Examples
        --------
        >>> job = hub.options(open=True).run("python sim.py {rate}", each={"rate": [0.1, 0.5]}, inputs="sim.py")
        >>> job.add("python sim.py {rate}", each={"rate": [0.3]}, inputs="sim.py")
        range(2, 3)
        >>> job.close().result()
        """
        flags = file_flags(
            inputs=inputs,
            outputs=outputs,
            stdout=stdout,
            checkpoint=checkpoint,
        )
        added = submit(self._core.transport, command, each, [*flags, f"--job={self.id}"], _options.flatten(options))
        return range(added["first"], added["first"] + added["count"])

    def retry(self, *, from_start: bool = False, **options: Any) -> Self:
        """Like `Job.retry`. Tasks resume from their last checkpoints, unless `from_start` is set."""
        return self._resubmit(self._retry_request() | {"from_start": from_start}, options)

    def save_checkpoints(self, folder: PathLike) -> Path:
        """Download the last checkpoint of each task without waiting for the job, and return the folder."""
        folder = Path(folder).expanduser()
        _program.run(
            self._core.transport, ["job", "result", self.id, "-o", "json", "--checkpoints", f"--save={folder}"]
        )
        return folder

    def _read(self) -> TaskTable:
        return self._table(None)

    def _save(self, folder: Path, partial: bool) -> None:
        flags = ["--partial"] if partial else []
        _program.run(self._core.transport, ["job", "result", self.id, "-o", "json", f"--save={folder}", *flags])


def submit(
    transport: Transport,
    command: str | Sequence[PathLike],
    each: Any,
    flags: Sequence[str],
    options: Mapping[str, Any],
) -> dict[str, Any]:
    """Call ``forge run``, which uploads the inputs, and return what it prints: the new job, or the added tasks."""
    argv = shlex.split(command) if isinstance(command, str) else [str(word) for word in command]
    flags = [*_flags(options), *flags]
    with tempfile.TemporaryDirectory(prefix="forge-") as folder:
        for number, axis in enumerate(_axes(each)):
            table = Path(folder, f"each-{number}.csv")
            values, *inputs = [f"--each={axis}"] if isinstance(axis, str) else _table(axis, table)
            flags += [values] if options.get("in_place") else [values, *inputs]
        status = _program.run(transport, ["run", "--detach", "-o", "json", *flags, "--", *argv])
    return dict(json.loads(status))


def file_flags(**files: Paths | None) -> list[str]:
    """Return the flags for those arguments of `Runner.run` that name files."""
    flags = []
    for name, paths in files.items():
        flag = name.removesuffix("s")
        for path in listed(paths):
            if callable(path):
                raise TypeError(f"a program's `{name}` cannot be a function; use a placeholder such as '{{path}}'")
            flags.append(f"--{flag}={os.path.expanduser(path) if 'input' in flag else os.fspath(path)}")
    return flags


def package_flags(packages: Paths | bool) -> list[str]:
    """Return the flags for the option `packages`."""
    if packages is False:
        return []
    if packages is True:
        raise TypeError("a program's packages cannot be detected; name them, a requirements file or a project's folder")
    return [f"--packages={os.path.expanduser(value)}" for value in listed(packages)]


def _flags(options: Mapping[str, Any]) -> Iterator[str]:
    options = dict(options)
    if options.pop("in_place", None):
        yield "--in-place"
    yield from (f"--set=optional_outputs={os.fspath(path)}" for path in listed(options.pop("optional_outputs", None)))
    yield from (f"--set={name}" for name in sorted(_options.PROGRAM_SETTINGS) if options.pop(name, None))
    for name, value in _options.convert(options).items():
        flag = f"--{_FLAGS.get(name, name.replace('_', '-'))}"
        if name in _options.SETTINGS:
            yield f"--set={name}={value}"
        elif name in ("after", "after_any"):
            yield from (f"{flag}={job['job']}" for job in value)
        elif name == "verify":
            parts = [str(value[field]) for field in ("mode", "percent", "copies", "agree") if field in value]
            yield f"{flag}={':'.join(parts)}"
        elif isinstance(value, bool):
            yield from [flag] * value
        elif isinstance(value, dict):
            yield from (f"{flag}={key}={text}" for key, text in value.items())
        else:
            yield from (f"{flag}={item}" for item in (value if isinstance(value, list) else [value]))


def _axes(each: Any) -> Iterator[str | dict[str, list[Any]]]:
    """Yield each axis of the grid, as the CLI's syntax or as columns."""
    if each is None:
        return
    if isinstance(each, (str, os.PathLike)):
        yield os.path.expanduser(each)
    elif hasattr(each, "columns"):  # a DataFrame
        frame = each.reset_index() if any(name is not None for name in each.index.names) else each
        yield {str(name): list(column.astype(object).where(column.notna(), None)) for name, column in frame.items()}
    elif isinstance(each, Mapping):
        for name, values in each.items():
            if isinstance(values, range) and values and values.step > 0:
                values = f"{values.start}..{values[-1]}..{values.step}"
            if isinstance(values, str):
                yield f"{name}={values}"
            else:
                yield {name: list(values) if isinstance(values, Iterable) else [values]}
    else:
        rows = list(each)
        for number, row in enumerate(rows):
            if not isinstance(row, Mapping) or row.keys() != rows[0].keys():
                fix = "pass dicts with the same keys, or name the parameter, as in each={'rate': [0.1, 0.2]}"
                raise InvalidRequestError(f"invalid row {number} of `each`: {row!r}", "invalid_request", [fix])
        yield {name: [row[name] for row in rows] for name in (rows[0] if rows else ())}


def _table(columns: dict[str, list[Any]], path: Path) -> list[str]:
    """Write columns to a file, and return the flags that use it. A column of paths gives each task its own file."""
    if not any(columns.values()):
        raise InvalidRequestError("`each` has no values, so the job would have no tasks", "invalid_request")
    files = [name for name, values in columns.items() if all(isinstance(value, os.PathLike) for value in values)]
    columns |= {name: [os.path.relpath(value) for value in columns[name]] for name in files}
    with path.open("w", encoding="utf-8", newline="") as file:
        writer = csv.writer(file, quoting=csv.QUOTE_ALL)
        writer.writerow(columns)
        for number, row in enumerate(zip(*columns.values(), strict=True)):
            cells = ["" if cell is None else str(cell) for cell in row]
            # Reject an empty row: the hub would skip it, and later rows would no longer match their tasks' numbers.
            if len(cells) > 1 and not any(cells):
                raise InvalidRequestError(f"row {number} of `each` is empty", "invalid_request", ["remove it"])
            writer.writerow(cells)
    return [f"--each={path}", *(f"--input={{{name}}}" for name in files)]
