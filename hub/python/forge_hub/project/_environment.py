"""Finds what calls need on a worker: the projects to ship, and the installed distributions to pin.

The search starts from the project's declared dependencies and the modules that the pickles refer to. `pip freeze` and
`sys.modules` would add Jupyter, and packages that no index has.
"""

from __future__ import annotations

import contextlib
import functools
import importlib.util
import itertools
import os
import pickle
import re
import sys
import threading
import types
from collections.abc import Callable, Iterable, Iterator, Sequence
from pathlib import Path
from typing import Any

import cloudpickle

from ..errors import InvalidRequestError, warn
from ..files._folder import is_listable
from ..files._private import GIT_IGNORE_FILE, IGNORE_FILE, SUSPICIOUS, InputFilter
from . import _disk, _roots, _tree
from ._disk import File, Watch
from ._distributions import Distribution, applicable, installed, name_of
from ._imports import imports_within
from ._layout import SITE_PACKAGES, Environment, mirrored
from ._origins import is_installed, is_local

#: Limits for all modules that are shipped for a call.
FILES_MAX = 10_000
BYTES_MAX = 64 << 20
#: Compiling a larger package would take seconds, so only its loaded modules are searched for imports.
SCANNED_FILES_MAX = 300
SEARCHES_KEPT_MAX = 8
#: Tells an agent not to install a package, even as a dependency of another.
EXCLUDED_MARKER = "; sys_platform == 'never'"

#: Why an entry of a package is not sent if it is a log, a link that leads out of the package, or unreadable.
_NO_DATA = "not the package's data"
_CODE = re.compile(r"\.(py|dylib|so(\.\d+)*)$")
# The required dependencies of `forge_hub` itself, which is on no index. Its other imports are optional.
_OWN_IMPORTS = (
    "blake3",
    "packaging",
    "pathspec",
    "tqdm",
    "urllib3",
    *(["tomli"] if sys.version_info < (3, 11) else []),
)

_lock = threading.RLock()
#: Recent results, oldest first, each with what it depends on.
_searches: dict[object, tuple[Environment, Watch]] = {}


class RecordingPickler(cloudpickle.Pickler):  # type: ignore[misc]
    """A pickler (protocol 5) that adds to `imported` the name of every module that its pickles need."""

    def __init__(self, file: Any, imported: set[str], buffer_callback: Any = None) -> None:
        super().__init__(file, protocol=5, buffer_callback=buffer_callback)
        self.imported = imported

    def record_imports(self, function: types.FunctionType) -> None:
        """Add the modules that a function imports when it runs."""
        package = function.__globals__.get("__package__") or ""
        found = imports_within(function.__code__)
        self.imported.update(package if name.startswith(".") else name for name in found)

    def reducer_override(self, obj: Any) -> Any:
        reduced = super().reducer_override(obj)
        kind = type(obj)
        if reduced is not NotImplemented:
            # The object is pickled by value. The pickler will visit its globals, but not what it imports when it runs.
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


def capture(
    imported: Iterable[str],
    *,
    pin: bool,
    requirements: Sequence[str] = (),
    loaded: Callable[[], dict[str, bytes]] = dict,
) -> Environment:
    """Return what the project and the modules in `imported` need. If nothing has changed, that is the same object.

    Parameters
    ----------
    imported : iterable of str
        Module names, from a `RecordingPickler`. Those that cannot be found are skipped, as optional imports are.
    pin : bool
        Whether to include installed packages. Otherwise they are left to the agent.
    requirements : sequence of str
        Further packages. One that the installed version does not satisfy replaces its pin, and has yet to be resolved.
    loaded : callable
        Returns the source that this process has imported, by real path, which is sent instead of later edits.

    Raises
    ------
    InvalidRequestError
        If the local modules exceed `FILES_MAX` or `BYTES_MAX`, or cannot be read.
    """
    names = frozenset(str(name).partition(".")[0] for name in imported)
    key = (
        names,
        pin,
        tuple(requirements),
        tuple(sys.path),
        os.getcwd(),
        _roots.script(),
        installed(),
        loaded,
    )
    with _lock:
        known, watch = _searches.pop(key, (None, Watch()))
        if known is None or watch.has_changed():
            search = _Search(pin, requirements, loaded())
            try:
                found = search.environment(names)
            except OSError as error:
                raise InvalidRequestError(f"cannot ship a local module: {error}", "modules_unreadable") from error
            if known is None or known != found:
                known = found
            watch = search.watch
        _searches[key] = (known, watch)
        if len(_searches) > SEARCHES_KEPT_MAX:
            del _searches[next(iter(_searches))]
        return known


@functools.cache
def minimal() -> Environment:
    """Return what every worker needs: this cloudpickle, because only the same version is sure to load its pickles."""
    files = _module_files("cloudpickle", os.path.dirname(cloudpickle.__file__), Watch())
    return Environment({path: _disk.read(source) for path, source in sorted(files)}, [], [], {})


def local_sources(imported: Iterable[str]) -> tuple[dict[str, bytes], set[str]]:
    """Return the code of the local modules that `capture` would ship, by absolute path, and their import roots."""
    search = _SourceSearch()
    with contextlib.suppress(OSError):  # If the worker needs that file, it reports the error.
        search.run(imported)
    return search.sources, search.import_roots


def fix_for_missing(module: str) -> str:
    """Return how to get a top-level module to a worker that could not import it."""
    if pins := [found.pin for found in installed().by_module.get(module, ()) if found.pin]:
        return f"use `hub.options(packages={pins})`"
    if any(InputFilter().check_name(Path(location)) == IGNORE_FILE for location in _locations(module)):
        return f"`{module}` is not sent, because a `{IGNORE_FILE}` lists it"
    if _locations(module):
        return f"add `import {module}` to the function, so that the module is sent with it"
    return f"add the package that provides `{module}` to `hub.options(packages=...)`"


def python_version() -> str:
    """Return the version of this interpreter as a job states it, such as `3.11`."""
    return f"{sys.version_info.major}.{sys.version_info.minor}"


class _Search:
    """Follows the imports of local modules, and the dependencies of distributions."""

    def __init__(self, pin: bool, requirements: Sequence[str], loaded: dict[str, bytes]) -> None:
        self._loaded = loaded
        self.watch = Watch()
        self._pin = pin
        self._requirements = requirements
        self._installed = installed()
        self._packages = {text for text in requirements if not self._is_satisfied(text)}
        #: The distributions whose versions the caller has chosen.
        self._chosen = {name_of(text) for text in self._packages if applicable(text)}
        #: The files to ship, by their paths on a worker.
        self._files: dict[str, _tree.Node] = {}
        self._bytes = 0
        self._roots: set[str] = set()
        #: The file or the folder of each local top-level module, with its path on a worker.
        self._modules: dict[str, str] = {}
        #: The arguments with which `_require` has been called.
        self._required: set[tuple[Distribution, str]] = set()
        self._has_declarations = False
        self._pending: list[str] = []

    def environment(self, imported: Iterable[str]) -> Environment:
        # The local folders on the import path, in which a module that is missing now may appear later.
        search_path = [os.path.realpath(folder) for folder in map(str, sys.path) if is_local(folder + os.sep)]
        for folder in search_path:
            self.watch.add(folder)
        if root := _roots.main_root():
            self._add_project(root, is_main=True)
            self._ship_script(root)
        for text in self._requirements:
            self._require_text(text)
        self.run(imported)
        self._list_projects()
        parents = sorted({place.rpartition("/")[0] for place in self._modules.values()})
        listed = [place for place in map(mirrored, search_path) if place in self._files or place in parents]
        import_path = list(dict.fromkeys([*listed, *parents, SITE_PACKAGES]))
        roots = {alias: mirrored(root) for root in sorted(self._roots) for alias in _roots.spellings(root)}
        # With nothing to install, an agent needs no environment.
        has_packages = not all(text.endswith(EXCLUDED_MARKER) for text in self._packages)
        files = dict(sorted((self._files | minimal().files).items()))
        packages = sorted(self._packages) if has_packages else []
        venv = self._installed.digest if packages and not self._chosen else None
        return Environment(files, packages, import_path, roots, bool(self._chosen), venv)

    def run(self, imported: Iterable[str]) -> None:
        seen = {"", "__main__", "__mp_main__", "cloudpickle"}
        libraries: list[tuple[str, str]] = []
        self._pending.extend(imported)
        while self._pending or libraries:
            # Libraries come last, when it is known whether the project declares its dependencies.
            if not self._pending:
                self._visit_installed(*libraries.pop())
                continue
            name = str(self._pending.pop()).partition(".")[0]
            if name in seen:
                continue
            for location in _locations(name):
                if name == "forge_hub" and (self._pin or is_local(location)):
                    self._visit_client(location)
                elif is_local(location):
                    self._visit_local(name, location)
                elif self._pin and is_installed(location):
                    libraries.append((name, location))
            seen.add(name)

    def _visit_client(self, location: str) -> None:
        files = self._ship_installed("forge_hub", _module_files("forge_hub", location, self.watch))
        if is_local(location):
            # If this package lies within a project, its placeholders there would shadow the shipped copy.
            self._files |= {mirrored(os.path.realpath(source)): file for source, file in files.items()}
        self._pending.extend(_OWN_IMPORTS)

    def _visit_local(self, name: str, location: str) -> None:
        folder = os.path.realpath(os.path.dirname(location))
        location = os.path.join(folder, os.path.basename(location))
        private = InputFilter(project=Path(folder))
        if private.check_name(Path(location)) == IGNORE_FILE:
            return
        for above in Path(location).parents:
            self.watch.add(str(above / GIT_IGNORE_FILE))
        self.watch.add(str(private.exclude_file))
        # An editable install can give a folder another name.
        is_renamed = os.path.basename(location).partition(".")[0] != name
        parent = SITE_PACKAGES if is_renamed else mirrored(folder)
        self._modules[location] = f"{parent}/{name}"
        files = _module_files(name, location, self.watch, private)
        self._follow({source: self._ship(name, f"{parent}/{path}", source) for path, source in files})
        if root := _roots.root_of(folder):
            self._add_project(root, is_main=not _roots.script() and Path.cwd().is_relative_to(root))

    def _follow(self, code: dict[str, File]) -> None:
        sources = {source for source in code if source.endswith(".py")}
        if len(sources) > 1:
            package = os.path.join(os.path.commonpath(list(sources)), "")
            sources = {source for source in sources if "tests" not in source.removeprefix(package).split(os.sep)}
        if len(sources) > SCANNED_FILES_MAX:
            modules = [module for module in sys.modules.copy().values() if type(module) is types.ModuleType]
            loaded = (str(vars(module).get("__file__")) for module in modules)
            sources &= set(map(os.path.realpath, filter(is_local, loaded)))
        for source in sources:
            self._pending.extend(code[source].imports)

    def _add_project(self, root: str, is_main: bool) -> None:
        if root in self._roots:
            return
        self._roots.add(root)
        for found in self._installed.by_name.values():
            if found.project == Path(root):
                self._ship_metadata(found)
        if is_main and self._pin:
            for text in _roots.declared_dependencies(root, self.watch):
                self._has_declarations = True
                self._require_text(text)

    def _ship_script(self, root: str) -> None:
        """Ship the source of the script's functions, which debuggers and compilers such as Triton read."""
        script = Path(os.path.realpath(_roots.script() or root))
        if script.is_file() and not InputFilter(project=Path(root)).check(script, Path(root)):
            self._ship(script.name, mirrored(str(script)), str(script))

    def _list_projects(self) -> None:
        """Add placeholders for the other files of each project, and of the packages that are not part of one."""
        folders = {root: mirrored(root) for root in sorted(self._roots)} | self._modules
        # Calls can list the current folder even if it is no project, so that a glob does not come up empty.
        if not any(map(Path.cwd().is_relative_to, self._roots)) and _roots.may_be_root(Path.cwd()):
            self._roots.add(os.getcwd())
            folders[os.getcwd()] = mirrored(os.getcwd())
        for folder, place in folders.items():
            is_whole = folder in self._roots or os.path.isfile(os.path.join(folder, "__init__.py"))
            if is_whole and place not in self._files:
                for path, node in _tree.read(Path(folder), self.watch).items():
                    self._files.setdefault(f"{place}/{path}".rstrip("/"), node)
                self._files.setdefault(place, None)

    def _visit_installed(self, name: str, location: str) -> None:
        providers = self._installed.by_module.get(name, [])
        if not providers:
            self._follow(self._ship_installed(name, _module_files(name, location, self.watch)))
        for provider in providers:
            self._require(provider)
            if not (self._has_declarations or name in _OWN_IMPORTS or provider.name in self._chosen):
                self._require_loaded_extras(provider)

    def _require_loaded_extras(self, distribution: Distribution) -> None:
        """Add the optional dependencies that this process has imported. All installed ones could take gigabytes."""
        for found in filter(None, map(self._installed.by_name.get, distribution.optional_dependencies)):
            if any(module in sys.modules for module in found.modules):
                self._require(found)
            else:
                self.watch.modules |= found.modules

    def _is_satisfied(self, text: str) -> bool:
        """Return whether pip would leave a requirement as it is installed here. Extras may need further packages."""
        requirement = applicable(text)
        found = self._installed.by_name.get(name_of(text))
        if not (requirement and found and found.version) or requirement.url or (requirement.extras and found.pin):
            return False
        return requirement.specifier.contains(found.version, prereleases=True)

    def _require_text(self, text: str, extra: str = "") -> None:
        if not (requirement := applicable(text, extra)):
            return
        if name_of(text) == "forge-hub":
            self._pending.append("forge_hub")
        elif found := self._installed.by_name.get(name_of(text)):
            for each in ("", *requirement.extras):
                self._require(found, each)

    def _require(self, found: Distribution, extra: str = "") -> None:
        """Pin or ship a distribution and its dependencies."""
        if (found, extra) in self._required or found.name in ("forge-hub", *self._chosen):
            return
        self._required.add((found, extra))
        if not found.project and found.is_newer_than_import():
            problem = f"calls use {found.name} {found.version}, which was installed after this process had imported it"
            warn(f"{problem}, so their results may differ from those here; restart Python or the notebook's kernel")
        if not found.pin:
            self._ship_distribution(found)
        else:
            self._packages.add(found.pin)
        for text in found.requirements:
            self._require_text(text, extra)

    def _ship_distribution(self, found: Distribution) -> None:
        self._packages.add(found.name + EXCLUDED_MARKER)
        self._ship_metadata(found)
        if found.project:
            self._pending.extend(found.modules)
        elif found.files:
            self._ship_installed(found.name, found.files.items())
        else:
            for name in found.modules:
                for location in _locations(name):
                    self._ship_installed(name, _module_files(name, location, self.watch))

    def _ship_metadata(self, found: Distribution) -> None:
        self._files |= {f"{SITE_PACKAGES}/{path}": File(text) for path, text in found.metadata_files.items()}

    def _ship_installed(self, name: str, files: Iterable[tuple[str, str]]) -> dict[str, File]:
        return {source: self._ship(name, f"{SITE_PACKAGES}/{path}", source) for path, source in files}

    def _ship(self, name: str, path: str, source: str) -> File:
        if isinstance(known := self._files.get(path), File):
            return known
        self._bytes += os.path.getsize(source)
        if self._bytes > BYTES_MAX or len(self._files) >= FILES_MAX:
            raise InvalidRequestError(
                f"cannot send `{name}` ({source}): local modules exceed {BYTES_MAX >> 20} MiB or {FILES_MAX} files",
                "modules_too_large",
                [
                    f"list large data in a `{IGNORE_FILE}`, and name what calls read of it in `inputs`",
                    "or publish the module as a wheel to the agents' package index, and install it from there",
                ],
            )
        file = self.watch.read(source)
        if self._loaded.get(source, file.contents) != file.contents:
            file = File(self._loaded[source], file.is_executable)
        self._files[path] = file
        return file


class _SourceSearch(_Search):
    def __init__(self) -> None:
        super().__init__(pin=False, requirements=(), loaded={})
        self.sources: dict[str, bytes] = {}
        self.import_roots: set[str] = set()

    def _visit_client(self, location: str) -> None:
        self.import_roots.add(os.path.dirname(location))

    def _visit_local(self, name: str, location: str) -> None:
        self.import_roots.add(os.path.dirname(location))
        files = itertools.islice(_module_files(name, location, self.watch), FILES_MAX)
        code = {source: _disk.read(source) for _, source in files if source.endswith(".py")}
        self.sources |= {source: file.contents for source, file in code.items()}
        self._follow(code)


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


def _module_files(
    name: str, location: str, watch: Watch, private: InputFilter | None = None
) -> Iterator[tuple[str, str]]:
    """Yield the relative and the absolute path of a top-level module's code and data, except what is `private`."""
    if not os.path.isdir(location):
        yield f"{name}.{os.path.basename(location).partition('.')[2] or 'py'}", location
        return
    # Any folder can be imported as a namespace package, so there only code counts as part of it.
    pending = [(name, location, False)]
    while pending:
        prefix, folder, has_data = pending.pop()
        watch.add(folder)
        if private:
            watch.add(os.path.join(folder, GIT_IGNORE_FILE))
        with os.scandir(folder) as listing:
            entries = {entry.name: entry for entry in listing if entry.name != "__pycache__"}
        if "pyvenv.cfg" in entries or "conda-meta" in entries:
            continue
        has_data = has_data or "__init__.py" in entries
        for entry in entries.values():
            path = f"{prefix}/{entry.name}"
            is_code = entry.name.isidentifier() if entry.is_dir() else bool(_CODE.search(path))
            if not (has_data or is_code) or entry.name.startswith("."):
                continue
            reason = private and _why_withheld(Path(entry.path), Path(location), private)
            # A module such as `token.py` has been asked for, by importing its package.
            if reason and not (is_code and reason in (SUSPICIOUS, GIT_IGNORE_FILE, _NO_DATA)):
                continue
            if entry.is_file():
                yield path, entry.path
            elif is_listable(Path(entry.path)):
                pending.append((path, entry.path, has_data and not reason))


def _why_withheld(path: Path, package: Path, private: InputFilter) -> str | None:
    """Return why an entry of a local package does not travel as its data, if it does not."""
    is_outside = path.is_symlink() and not (path.is_file() and path.resolve().is_relative_to(package.resolve()))
    is_data = not (is_outside or _tree.LOG.fullmatch(path.name)) and os.access(path, os.R_OK)
    return private.check(path, package) or (None if is_data else _NO_DATA)
