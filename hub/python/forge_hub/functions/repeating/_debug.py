"""Repeats one call in this process, with the variables, the files and the environment that it had on its worker."""

from __future__ import annotations

import bdb
import contextlib
import functools
import json
import os
import pdb
import sys
import tempfile
import traceback
from collections import Counter, defaultdict
from collections.abc import Iterable, Iterator, Mapping
from pathlib import Path
from typing import Any

from ...errors import NotFoundError
from ...files import _inputs, _saving
from .. import _pickling, _remote, _replica
from .._core import PythonCore
from .._shipping import CONTEXT_PATH
from ..state import _imports
from ._stored import Call, StoredJob, StoredSpec, Substitutes

#: The placeholder that the hub shows for the value of a colleague's environment variable.
_HIDDEN = "<hidden>"
#: A call that failed for one of these causes could end or block this process too.
_DANGEROUS_CAUSES = ("exit", "signal", "out_of_memory", "timeout")


def debug(job: PythonCore, task: int | None, step: bool | None) -> Any:
    """See `PythonJob.debug`."""
    with contextlib.ExitStack() as restore:
        folder = Path(restore.enter_context(tempfile.TemporaryDirectory(prefix="forge-debug-")))
        stored = StoredJob(job, folder)
        row = _row(job, task)
        invocation = stored.invocation(row["task"])
        spec = stored.spec_of(invocation)
        item = spec.item(row["task"])
        _write_files(spec, item, folder / "work")
        restore.enter_context(_working_in(folder / "work", invocation["spec"]))
        _set_environment(restore, invocation["env"])
        restore.enter_context(_temporary_replica())
        if step is None and row.get("cause") in _DANGEROUS_CAUSES:
            print(f"Stopping at the start, because the call ended its worker ({row['cause']}).", file=sys.stderr)
            step = True
        return _run(spec, item, bool(step))


def _row(job: PythonCore, task: int | None) -> Any:
    if task is not None:
        return job.transport.json("GET", f"{job.path}/tasks/{task}")
    for row in job.transport.items(f"{job.path}/tasks", {"state": "failed", "limit": 1}):
        return row
    raise NotFoundError(f"no call of job {job.id} has failed", "not_found", ["name a call, as in `debug(0)`"])


def _run(spec: StoredSpec, item: Any, step: bool) -> Any:
    try:
        function, args, kwargs = _prepare(spec, item)
        return pdb.runcall(function, *args, **kwargs) if step else function(*args, **kwargs)
    except bdb.BdbQuit:
        return None
    except (Exception, SystemExit) as error:
        frames = error.__traceback__
        if frames and frames.tb_next:
            frames = frames.tb_next
        traceback.print_exception(type(error), error, frames)
        pdb.post_mortem(frames)
        return None


def _prepare(spec: StoredSpec, item: Any) -> Call:
    """Run the initializer, install the call's variables, and load the call."""
    substitutes: Substitutes = {
        _remote.shared: functools.cache(lambda key: spec.load(spec.settings["shared"][key], substitutes)),
        _remote.result_of: lambda job_id, _: spec.job.argument_job(job_id).result(),
        _replica.fill_copied_class: _fill_unless_ours,
    }

    def load_version(key: str) -> tuple[Any, int]:
        return spec.load_state(key, substitutes), 0

    if spec.settings["initializer"]:
        envelope, snapshot = spec.settings["initializer"]
        _replica.current.install(snapshot, load_version, is_initializer=True)
        spec.load(envelope, substitutes)()
    _replica.current.install(spec.snapshot_of(item), load_version)
    return spec.load_call(item, substitutes)


def _fill_unless_ours(kind: type, state: Any) -> None:
    if kind not in _pickling.sent_classes:
        _replica.fill_copied_class(kind, state)


class _TemporaryReplica(_replica.Replica):
    """Also restores the containers that are left to a module's import, of which the call gets no copy."""

    def __init__(self) -> None:
        super().__init__()
        self._loaded: list[Any] = []
        self._contents: dict[int, tuple[Any, Any]] = {}

    def _import(self, snapshot: dict[str, Any]) -> None:
        self._original((("sys", ""), "argv"))
        super()._import(snapshot)
        for module in snapshot["modules"]:
            if module in sys.modules:
                self._rewind(_imports.find(module))

    def _rewind(self, record: _imports.Import) -> None:
        """Give a module's variables the objects that its import gave them, once."""
        for key, (value, _) in record.baselines.items():
            if key not in self._originals:
                self._original(key)
                self._assign(key, value)

    def _value(self, version: str) -> Any:
        # The pickles of release 0.1 refer to objects in versions that no variable holds.
        self._loaded.append(super()._value(version))
        return self._loaded[-1]

    def _original(self, key: _replica.Key) -> Any:
        original = super()._original(key)
        if key[0][0] != "__main__" and type(original) in (list, dict, set, defaultdict, Counter):
            self._contents.setdefault(id(original), (original, original.copy()))
        return original

    def undo(self) -> None:
        super().undo()
        for container, contents in self._contents.values():
            if isinstance(container, list):
                container[:] = contents
            else:
                container.clear()
                container.update(contents)


@contextlib.contextmanager
def _temporary_replica() -> Iterator[None]:
    previous = _replica.current
    _replica.current = _TemporaryReplica()
    try:
        yield
    finally:
        _replica.current.undo()
        _replica.current = previous


def _set_environment(restore: contextlib.ExitStack, variables: Mapping[str, str]) -> None:
    for name, value in variables.items():
        if value == _HIDDEN:
            continue
        if name in os.environ:
            restore.callback(os.environ.update, {name: os.environ[name]})
        else:
            restore.callback(os.environ.pop, name, None)
        os.environ[name] = value


def _write_files(spec: StoredSpec, item: Any, work: Path) -> None:
    work.mkdir()
    for entry in spec.manifest():
        target = _saving.prepare(work, entry["path"])
        if entry.get("type") == "folder":
            target.mkdir(exist_ok=True)
        elif entry.get("type") == "link":
            target.symlink_to(entry["target"])
        else:
            chunks = spec.job.chunks(entry.get("blob") or entry["digest"], entry.get("offset", 0), entry["bytes"])
            _write(target, 0o555 if entry.get("executable") else 0o444, chunks)
    if workdir := json.loads((work / CONTEXT_PATH).read_bytes()).get("workdir"):
        work = _saving.prepare(work, workdir)
        for file in work.rglob("*"):
            if not file.is_symlink():
                file.chmod(file.stat().st_mode | 0o200)
    for path, mode, parts in spec.own_files(item):
        _write(_saving.prepare(work, path), mode, parts)


def _write(target: Path, mode: int, chunks: Iterable[bytes | bytearray]) -> None:
    with target.open("wb") as file:
        file.writelines(chunks)
    target.chmod(mode)


@contextlib.contextmanager
def _working_in(work: Path, spec: Mapping[str, Any]) -> Iterator[None]:
    """Change to the call's folder, and let it import the job's copy of any module that this process lacks."""
    context = json.loads((work / CONTEXT_PATH).read_bytes())
    previous_folder = os.getcwd()
    previous_path = list(sys.path)
    sys.path[:] = [*map(os.path.abspath, sys.path), *(str(work / folder) for folder in context["import_path"])]
    try:
        # The calls of `local()` run in the user's own folder.
        os.chdir(context.get("cwd", work / context.get("workdir", "")))
        _inputs.prepare_in_place((), [*spec["outputs"], *spec["optional_outputs"]])
        yield
    finally:
        os.chdir(previous_folder)
        sys.path[:] = previous_path
        for name, module in list(sys.modules.items()):
            if type(module) is type(sys) and str(vars(module).get("__file__")).startswith(f"{work}{os.sep}"):
                del sys.modules[name]
