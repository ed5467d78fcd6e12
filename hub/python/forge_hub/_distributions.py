"""The distributions that are installed in this interpreter, and the modules that each provides."""

from __future__ import annotations

import contextlib
import functools
import os
import re
import sys
from importlib import metadata
from pathlib import Path

_NAME = re.compile(r"[A-Za-z0-9._-]+")
# Which of these requirements apply is for the agent's uv to decide.
_CONDITIONAL = re.compile(r";.*(extra|platform|os_name)")


def is_installed(path: str) -> bool:
    """Return whether a path lies where installers put packages."""
    return "/site-packages/" in f"{path}/" or "/dist-packages/" in f"{path}/"


def _normalize(name: str) -> str:
    return re.sub(r"[-_.]+", "-", name).lower()


class Distribution:
    """An installed distribution. Its metadata is read on demand, and once."""

    def __init__(self, path: Path) -> None:
        self._found = metadata.Distribution.at(path)
        self.name = _normalize(path.stem.partition("-")[0])

    @functools.cached_property
    def modules(self) -> set[str]:
        """Its top-level modules."""
        record = (self._found.read_text("RECORD") or "").splitlines()
        names = {line.partition("/")[0].partition(".")[0] for line in record}
        names.update((self._found.read_text("top_level.txt") or "").split())
        return {name for name in names if name.isidentifier() and name != "__pycache__"}

    @functools.cached_property
    def dependencies(self) -> list[str]:
        """The names of the distributions that it needs on every platform."""
        names = (_NAME.match(text) for text in self._found.requires or () if not _CONDITIONAL.search(text))
        return [_normalize(name.group()) for name in names if name]

    @functools.cached_property
    def pin(self) -> str | None:
        """The requirement for this version, or None if it was not installed from an index."""
        # On the index, the name of a private project may belong to a stranger. Conda records where it built a package.
        is_conda = (self._found.read_text("INSTALLER") or "").strip() == "conda"
        if self._found.read_text("direct_url.json") is not None and not is_conda:
            return None
        # Indexes do not have local versions such as `2.5.1+cpu`.
        version = (self._found.version or "").partition("+")[0]
        return f"{self.name}=={version}" if version else None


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


def installed() -> Installed:
    """Return the distributions on `sys.path`, including those that were installed since the last call."""
    versions = []
    for folder in filter(is_installed, map(str, sys.path)):
        with contextlib.suppress(OSError):
            versions.append((folder, os.stat(folder).st_mtime_ns))
    return _installed(tuple(versions))


@functools.lru_cache(maxsize=1)
def _installed(versions: tuple[tuple[str, int], ...]) -> Installed:
    return Installed([folder for folder, _ in versions])
