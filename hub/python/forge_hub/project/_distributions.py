"""The distributions that are installed in this interpreter, and the modules that each provides."""

from __future__ import annotations

import contextlib
import functools
import json
import os
import re
import sys
from importlib import metadata
from pathlib import Path
from urllib.parse import urlsplit
from urllib.request import url2pathname

_NAME = re.compile(r"[A-Za-z0-9._-]+")
# Which of these requirements apply is for the agent's uv to decide.
_CONDITIONAL = re.compile(r";.*(extra|platform|os_name)")
_EXTRA = re.compile(r""";.*extra *== *['"]([^'"]+)""")
#: Extras that include tools for a package's own developers.
_DEVELOPMENT = re.compile(r"all$|bench|build|complete$|dev|doc|example|full$|lint|maint|test|typ")


def is_installed(path: str) -> bool:
    """Return whether a path lies where installers put packages."""
    return not {"site-packages", "dist-packages"}.isdisjoint(path.replace(os.sep, "/").split("/"))


def _normalize(name: str) -> str:
    return re.sub(r"[-_.]+", "-", name).lower()


def name_of(requirement: str) -> str:
    """Return the normalized name in a requirement such as ``Foo_Bar[fast]>=2``."""
    name = _NAME.match(requirement.strip())
    return _normalize(name.group()) if name else ""


class Distribution:
    """An installed distribution. Its metadata is read on demand, and once."""

    def __init__(self, path: Path) -> None:
        self._found = metadata.Distribution.at(path)
        self._folder = path.name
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
        return [name_of(text) for text in self._found.requires or () if not _CONDITIONAL.search(text)]

    @functools.cached_property
    def optional_dependencies(self) -> list[str]:
        """The names of the distributions that its extras add for its users."""
        extras = ((text, _EXTRA.search(text)) for text in self._found.requires or ())
        return [name_of(text) for text, extra in extras if extra and not _DEVELOPMENT.match(extra[1])]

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
        return {f"{self._folder}/{name}": text.encode() for name, text in texts.items() if text}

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
