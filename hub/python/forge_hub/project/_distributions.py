"""The distributions that are installed in this interpreter, and the modules that each provides."""

from __future__ import annotations

import contextlib
import csv
import functools
import hashlib
import inspect
import json
import math
import os
import re
import sys
import time
from importlib import metadata
from pathlib import Path
from urllib.parse import urlsplit
from urllib.request import url2pathname

from packaging.requirements import InvalidRequirement, Requirement

from ._origins import import_times, is_installed

#: Maximum size of a pure Python distribution that is uploaded on the mere suspicion that no index has its wheel.
SUSPECTED_BYTES_MAX = 2 << 20

_NAME = re.compile(r"[A-Za-z0-9._-]+")
_AGENT_PLATFORM = {"os_name": "posix", "platform_system": "Linux", "sys_platform": "linux"}
_EXTRA = re.compile(r""";.*extra *== *['"]([^'"]+)""")
#: Extras that include tools for a package's own developers.
DEVELOPMENT_EXTRA = re.compile(r"all$|bench|build|complete$|dev|doc|example|full$|lint|maint|test|typ")


def _normalize(name: str) -> str:
    return re.sub(r"[-_.]+", "-", name).lower()


def name_of(requirement: str) -> str:
    """Return the normalized name in a requirement such as ``Foo_Bar[fast]>=2``."""
    name = _NAME.match(requirement.strip())
    return _normalize(name.group()) if name else ""


@functools.lru_cache(maxsize=8192)
def applicable(text: str, extra: str = "") -> Requirement | None:
    """Parse a requirement. Return None if it does not apply to an agent, or names no package, as a bare URL."""
    try:
        requirement = Requirement(text)
    except InvalidRequirement:
        return None
    applies = requirement.marker is None or requirement.marker.evaluate(_AGENT_PLATFORM | {"extra": extra})
    return requirement if applies else None


class Distribution:
    """An installed distribution. Its metadata is read on demand, and once."""

    def __init__(self, path: Path) -> None:
        self._found = metadata.Distribution.at(path)
        self._path = path
        self.folder = path.name
        self.name = _normalize(path.stem.partition("-")[0])

    @functools.cached_property
    def modules(self) -> set[str]:
        """The distribution's top-level modules."""
        record = (self._found.read_text("RECORD") or "").splitlines()
        names = {line.partition("/")[0].partition(".")[0] for line in record}
        names.update((self._found.read_text("top_level.txt") or "").split())
        return {name for name in names if name.isidentifier() and not name.startswith(("__pycache__", "__editable__"))}

    @functools.cached_property
    def requirements(self) -> list[str]:
        """The distribution's dependencies, with their markers."""
        return self._found.requires or []

    @functools.cached_property
    def version(self) -> str:
        """Its version without a local label, as in `2.5.1+cpu`, which indexes do not have."""
        return (self._found.version or "").partition("+")[0]

    @functools.cached_property
    def files(self) -> dict[str, str]:
        """The absolute paths of what it has put into `site-packages`, by relative path. Empty if that is unknown."""
        rows = csv.reader((self._found.read_text("RECORD") or "").splitlines())
        paths = (row[0] for row in rows if row and not row[0].startswith(("..", "/", self.folder)))
        located = {path: str(self._found.locate_file(path)) for path in paths if not path.endswith(".pyc")}
        return {path: source for path, source in located.items() if os.path.isfile(source)}

    @functools.cached_property
    def optional_dependencies(self) -> list[str]:
        """The names of the distributions that its extras add for its users."""
        extras = ((text, _EXTRA.search(text)) for text in self._found.requires or ())
        return [name_of(text) for text, extra in extras if extra and not DEVELOPMENT_EXTRA.match(extra[1])]

    @functools.cached_property
    def project(self) -> Path | None:
        """The folder of its source, if it is an editable install."""
        with contextlib.suppress(KeyError, TypeError, ValueError):
            origin = json.loads(self._found.read_text("direct_url.json") or "")
            if origin["dir_info"]["editable"]:
                return Path(url2pathname(urlsplit(origin["url"]).path)).resolve()
        return None

    @functools.cached_property
    def metadata_files(self) -> dict[str, bytes]:
        """What `importlib.metadata` needs in order to find it next to its modules, by relative path."""
        texts = {name: self._found.read_text(name) for name in ("METADATA", "entry_points.txt", "top_level.txt")}
        return {f"{self.folder}/{name}": text.encode() for name, text in texts.items() if text}

    @functools.cached_property
    def pin(self) -> str | None:
        """The requirement for this version, or None if an agent cannot count on a wheel of it from an index."""
        # On the index, the name of a private project may belong to a stranger. Conda records where it built a package.
        is_conda = (self._found.read_text("INSTALLER") or "").strip() == "conda"
        if self._found.read_text("direct_url.json") is not None and not is_conda:
            return None
        return f"{self.name}=={self.version}" if self.version and not self._may_lack_wheel(is_conda) else None

    def is_newer_than_import(self) -> bool:
        """Return whether the distribution was installed after this process had imported another version of it."""
        # A namespace package has no file, and other distributions share it.
        loaded = [name for name in self.modules if inspect.getattr_static(sys.modules.get(name), "__file__", None)]
        installed_at = self._path.stat().st_mtime
        return any(import_times.get(name, math.inf) < installed_at <= time.time() for name in loaded)

    def _may_lack_wheel(self, is_conda: bool) -> bool:
        """Return whether it is pure Python and may have been built from source. A wrong yes only costs an upload."""
        if (legacy := self._found.read_text("installed-files.txt")) is not None:
            return not re.search(r"(?m)\.(so|pyd)$", legacy)
        if "-none-any" not in (self._found.read_text("WHEEL") or ""):
            return False
        if self._found.read_text("uv_build.json") is not None or (self.name, self.version) in _built_by_pip():
            return True
        # Installers do not record a source build, but nearly every project without a wheel uses a `setup.py`.
        headers = self._found.metadata
        has_setup_script = "summary" in headers.get_all("Dynamic", []) or (is_conda and "Home-page" in headers)
        # Programs and `.pth` files work only if they are installed.
        if not has_setup_script or self._found.entry_points.select(group="console_scripts"):
            return False
        is_plain = not any(path.endswith((".pth", ".so")) for path in self.files)
        return is_plain and sum(map(os.path.getsize, self.files.values())) <= SUSPECTED_BYTES_MAX


@functools.cache
def _built_by_pip() -> set[tuple[str, str]]:
    """Return the name and the version of each pure wheel that pip has built and cached."""
    defaults = {"darwin": "~/Library/Caches/pip", "win32": "~/AppData/Local/pip/Cache"}
    default = defaults.get(sys.platform, os.environ.get("XDG_CACHE_HOME", "~/.cache") + "/pip")
    cache = os.path.expanduser(os.environ.get("PIP_CACHE_DIR", default))
    names = (name for _, _, names in os.walk(os.path.join(cache, "wheels")) for name in names)
    wheels = (name.split("-") for name in names if name.endswith("-none-any.whl"))
    return {(_normalize(name), version) for name, version, *_ in wheels}


class Installed:
    """The distributions in some folders. Of several with the same name, the first counts."""

    def __init__(self, folders: list[str]) -> None:
        self.by_name: dict[str, Distribution] = {}
        self.by_module: dict[str, list[Distribution]] = {}
        for folder in map(Path, folders):
            for found in map(Distribution, sorted(folder.glob("*.dist-info")) + sorted(folder.glob("*.egg-info"))):
                if self.by_name.setdefault(found.name, found) is found:
                    for module in found.modules:
                        self.by_module.setdefault(module, []).append(found)
        # The folders of their metadata have their names and versions.
        self.digest = hashlib.sha256(ascii([found.folder for found in self.by_name.values()]).encode()).hexdigest()[:32]


def installed() -> Installed:
    """Return the distributions on `sys.path`, including those that were installed since the last call."""
    versions = []
    for folder in filter(is_installed, map(str, sys.path)):
        with contextlib.suppress(OSError):
            versions.append((folder, os.stat(folder).st_mtime_ns))
    return _installed(tuple(versions))


@functools.lru_cache(maxsize=1)
def _installed(versions: tuple[tuple[str, int], ...]) -> Installed:
    _built_by_pip.cache_clear()
    return Installed([folder for folder, _ in versions])
