"""Finds what a pickle needs on a worker: local modules to ship, and installed distributions to pin.

The search starts from the modules that the pickle refers to. `pip freeze` and `sys.modules` would add Jupyter, and
packages that no index has.
"""

from __future__ import annotations

import contextlib
import dis
import functools
import importlib.util
import itertools
import os
import pickle
import re
import sys
import time
import types
import warnings
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import cloudpickle

from ..errors import ForgeWarning, InvalidRequestError
from ..files._private import InputFilter
from ._distributions import Distribution, installed, is_installed, name_of

#: Limits for all local modules of a call together.
FILES_MAX = 10_000
BYTES_MAX = 64 << 20
#: A package's files other than code are shipped up to this size.
DATA_FILE_BYTES_MAX = 1 << 20

# A file this recent can change again without a new timestamp, on file systems with coarse ones.
_SETTLE_NS = 2 * 10**9
_CODE = re.compile(r"\.(py|dylib|so(\.\d+)*)$")
_STANDARD_LIBRARY = (os.path.dirname(dis.__file__) + os.sep, os.path.join(sys.base_exec_prefix, "DLLs", ""))
# This package is on no index, and most of its imports are optional. These are not.
_OWN_IMPORTS = ("blake3", "tqdm", "urllib3", *(["tomli"] if sys.version_info < (3, 11) else []))


class RecordingPickler(cloudpickle.Pickler):  # type: ignore[misc]
    """A pickler (protocol 5) that adds to `imported` the name of every module that its pickles need."""

    def __init__(self, file: Any, imported: set[str], buffer_callback: Any = None) -> None:
        super().__init__(file, protocol=5, buffer_callback=buffer_callback)
        self.imported = imported

    def record_imports(self, function: types.FunctionType) -> None:
        """Add the modules that a function imports when it runs."""
        package = function.__globals__.get("__package__") or ""
        self.imported.update(name or package for name in _imports(function.__code__))

    def reducer_override(self, obj: Any) -> Any:
        reduced = super().reducer_override(obj)
        kind = type(obj)
        if reduced is not NotImplemented:
            # It is pickled by value. The pickler will visit its globals, but not what it imports when it runs.
            if kind is types.FunctionType:
                self.record_imports(obj)
        elif issubclass(kind, types.ModuleType):
            self.imported.add(obj.__name__)
        elif "<locals>" not in kind.__qualname__:
            # Singletons and callables, such as `pandas.NA` and `scipy.special.erf`, are pickled as mere names.
            self.imported.add(kind.__module__)
            if callable(obj) and kind is not types.MethodType:
                with contextlib.suppress(Exception):
                    self.imported.add(str(pickle.whichmodule(obj, obj.__name__)))  # type: ignore[attr-defined]
        return reduced


@functools.lru_cache(maxsize=1024)
def _imports(code: types.CodeType) -> frozenset[str]:
    """Return the modules that some code imports, also in nested functions. A relative import gives an empty name."""
    steps = [step for step in dis.get_instructions(code) if step.opname != "EXTENDED_ARG"]
    # An import's level is loaded two steps before it.
    names = {
        "" if steps[at - 2].argval else step.argval for at, step in enumerate(steps) if step.opname == "IMPORT_NAME"
    }
    return frozenset(names.union(*(_imports(inner) for inner in code.co_consts if isinstance(inner, types.CodeType))))


@dataclass(frozen=True)
class Environment:
    """What a worker needs besides its interpreter."""

    files: dict[str, bytes]
    """The contents of the files to put on `sys.path`, by relative path. Always includes `cloudpickle/`."""
    packages: list[str]
    """Sorted requirements such as `numpy==2.1.0`. If there are none, omit `packages` from the spec."""


def capture(imported: Iterable[str], *, pin: bool, requirements: Sequence[str] = ()) -> Environment:
    """Return what the modules in `imported` need, with local files as they are on disk now.

    Parameters
    ----------
    imported : iterable of str
        Module names, from a `RecordingPickler`. Those that cannot be found are skipped, as optional imports are.
    pin : bool
        Whether to include installed packages. Otherwise they are left to the agent.
    requirements : sequence of str
        Further packages. Each replaces the pin of its name, and leaves its dependencies to the agent's resolver.

    Raises
    ------
    InvalidRequestError
        If the local modules exceed `FILES_MAX` or `BYTES_MAX`, or cannot be read.
    """
    search = _Search(pin, set(map(name_of, requirements)))
    try:
        search.run(imported)
    except OSError as error:
        raise InvalidRequestError(f"cannot ship a local module: {error}", "modules-unreadable") from error
    search.private.report()
    pins = sorted([*requirements, *(found.pin for found in search.distributions if found.pin)])
    return Environment(dict(sorted({**search.files, **_cloudpickle_files()}.items())), pins)


def is_local(path: str) -> bool:
    """Return whether a module's file is the user's own."""
    return not (is_installed(path) or path.startswith(_STANDARD_LIBRARY))


def local_sources(imported: Iterable[str]) -> tuple[dict[str, bytes], set[str]]:
    """Return the code of the local modules that `capture` would ship, by absolute path, and their import roots."""
    search = _SourceSearch()
    with contextlib.suppress(OSError):  # If the worker needs that file, it reports the error.
        search.run(imported)
    return search.files, search.roots


def fix_for_missing(module: str) -> str:
    """Return how to get a top-level module to a worker that could not import it."""
    if pins := [found.pin for found in installed().by_module.get(module, ()) if found.pin]:
        return f"add `packages={pins}`"
    if _locations(module):
        return f"add `import {module}` to the function, so that the module is sent with it"
    return f"add the package that provides `{module}` to `packages=`"


def python_version() -> str:
    """Return the version of this interpreter as a job states it, such as `3.11`."""
    return f"{sys.version_info.major}.{sys.version_info.minor}"


class _Search:
    """Follows the imports of local modules, and the dependencies of distributions."""

    def __init__(self, pin: bool, chosen: set[str]) -> None:
        self.files: dict[str, bytes] = {}
        self.distributions: set[Distribution] = set()
        self.private = InputFilter()
        self._pin = pin
        #: The distributions whose versions the caller has chosen.
        self._chosen = chosen
        self._pending: list[str] = []
        self._bytes = 0

    def run(self, imported: Iterable[str]) -> None:
        seen = {"", "__main__", "__mp_main__", "cloudpickle"}
        self._pending.extend(imported)
        while self._pending:
            name = str(self._pending.pop()).partition(".")[0]
            if name not in seen:
                seen.add(name)
                for location in _locations(name):
                    self._visit(name, location)

    def _visit(self, name: str, location: str) -> None:
        if not is_installed(location):
            if location.startswith(_STANDARD_LIBRARY) or "/lib-dynload/" in location:
                return
        elif not self._pin:
            return
        if name == "forge_hub":
            self._ship(name, location)
            self._pending.extend(_OWN_IMPORTS)
        elif is_installed(location) and (providers := installed().by_module.get(name)):
            providers = [provider for provider in providers if provider.name not in self._chosen]
            for provider in providers:
                self._require(provider)
                if name not in _OWN_IMPORTS:
                    self._require_loaded_extras(provider)
            if not all(provider.pin for provider in providers):
                self._ship(name, location)
        else:
            for path, file in self._ship(name, location):
                if path.endswith(".py") and "/tests/" not in path:
                    self._pending.extend(file.imports)
            for found in installed().by_name.values():
                if found.project and Path(location).resolve().is_relative_to(found.project):
                    self.files |= found.metadata_files

    def _require_loaded_extras(self, distribution: Distribution) -> None:
        """Add the optional dependencies that this process has imported. All installed ones could take gigabytes."""
        for found in filter(None, map(installed().by_name.get, distribution.optional_dependencies)):
            if found.pin and any(module in sys.modules for module in found.modules):
                self._require(found)

    def _require(self, distribution: Distribution) -> None:
        if distribution in self.distributions or distribution.name in ("forge-hub", *self._chosen):
            return
        self.distributions.add(distribution)
        if not distribution.pin:
            self._pending.extend(distribution.modules)
            self.files |= distribution.metadata_files
        for dependency in filter(None, map(installed().by_name.get, distribution.dependencies)):
            self._require(dependency)

    def _ship(self, name: str, location: str) -> list[tuple[str, _File]]:
        shipped = []
        # A project's `.forgeignore` is not meant for the packages in its virtual environment.
        is_users = name != "forge_hub" and not is_installed(location)
        for path, source in _module_files(name, location, self.private if is_users else None):
            status = os.stat(source)
            if status.st_size > DATA_FILE_BYTES_MAX and not _CODE.search(path):
                message = f"{source} is not shipped with `{name}`, because it exceeds {DATA_FILE_BYTES_MAX >> 20} MiB"
                warnings.warn(f"{message}; add it to `inputs=`", ForgeWarning, stacklevel=1)
            elif path not in self.files:
                self._bytes += status.st_size
                if self._bytes > BYTES_MAX or len(self.files) >= FILES_MAX:
                    raise InvalidRequestError(
                        f"with `{name}` ({location}), local modules exceed {BYTES_MAX >> 20} MiB or {FILES_MAX} files",
                        "modules-too-large",
                        ["move data out of the package, or install it from an index and list it in `packages=`"],
                    )
                file = _read(source, status)
                self.files[path] = file.contents
                shipped.append((path, file))
        return shipped


class _SourceSearch(_Search):
    def __init__(self) -> None:
        super().__init__(pin=False, chosen=set())
        self.roots: set[str] = set()

    def _ship(self, name: str, location: str) -> list[tuple[str, _File]]:
        self.roots.add(os.path.dirname(location))
        files = itertools.islice(_module_files(name, location), FILES_MAX)
        found = [(source, _read(source, os.stat(source))) for _, source in files if source.endswith(".py")]
        self.files |= {source: file.contents for source, file in found}
        for _, file in found:
            self._pending.extend(file.mentions)
        return []


def _locations(name: str) -> list[str]:
    """Return the file or the folders of a top-level module, without importing it."""
    try:
        spec = importlib.util.find_spec(name)
    except (ImportError, ValueError):
        return []
    if spec is None:
        return []
    found = spec.submodule_search_locations or ([spec.origin] if spec.has_location and spec.origin else [])
    # Import hooks, such as those of editable installs, add entries that are not paths.
    return [os.path.abspath(location) for location in found if os.path.exists(location)]


def _module_files(name: str, location: str, private: InputFilter | None = None) -> Iterator[tuple[str, str]]:
    """Yield the path on the worker and the path here of each file of a top-level module."""
    if not os.path.isdir(location):
        yield f"{name}.{os.path.basename(location).partition('.')[2] or 'py'}", location
        return
    # Any folder can be imported as a namespace package, so there only code counts as part of it.
    pending = [(name, location, False)]
    while pending:
        prefix, folder, is_package = pending.pop()
        with os.scandir(folder) as listing:
            entries = {entry.name: entry for entry in listing if entry.name != "__pycache__"}
        if "pyvenv.cfg" in entries or "conda-meta" in entries:
            continue
        is_package = is_package or "__init__.py" in entries
        for entry in entries.values():
            path = f"{prefix}/{entry.name}"
            if not (is_package or (entry.name.isidentifier() if entry.is_dir() else _CODE.search(path))):
                continue
            if (private and not private.admits(Path(entry.path), Path(location))) or entry.name.startswith("."):
                continue
            if entry.is_file():
                yield path, entry.path
            elif entry.is_dir():
                pending.append((path, entry.path, is_package))


@dataclass
class _File:
    version: tuple[int, ...]
    contents: bytes

    @functools.cached_property
    def mentions(self) -> set[str]:
        """A quick approximation of `imports`, since compiling a large project would take many seconds."""
        lines = re.findall(rb"(?m)^[ \t]*(?:from (\w+)|import ([\w., ]+))", self.contents)
        return {name.decode() for line in lines for name in re.findall(rb"[\w.]+", b"".join(line))}

    @functools.cached_property
    def imports(self) -> frozenset[str]:
        try:
            with warnings.catch_warnings():
                warnings.simplefilter("ignore")
                return _imports(compile(self.contents, "<module>", "exec", dont_inherit=True))
        except (SyntaxError, ValueError):
            # If the worker imports this file, it reports the error.
            return frozenset()


_files: dict[str, _File] = {}


def _read(path: str, status: os.stat_result) -> _File:
    version = (status.st_ino, status.st_size, status.st_mtime_ns, status.st_ctime_ns)
    if (known := _files.get(path)) and known.version == version:
        return known
    is_settled = time.time_ns() - status.st_ctime_ns > _SETTLE_NS
    with open(path, "rb") as stream:
        file = _File(version if is_settled else (), stream.read())
    if known and known.contents == file.contents:
        known.version = file.version
        return known
    if len(_files) >= FILES_MAX:
        _files.clear()
    _files[path] = file
    return file


@functools.cache
def _cloudpickle_files() -> dict[str, bytes]:
    """Return the files of this cloudpickle, because only the same version is sure to load its pickles."""
    files = _module_files("cloudpickle", os.path.dirname(cloudpickle.__file__))
    return {path: _read(source, os.stat(source)).contents for path, source in files}
