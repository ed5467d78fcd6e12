"""What the workers of `local` inherit from this process, as those of a process pool would."""

from __future__ import annotations

import multiprocessing
import os
import sys
from collections.abc import Collection, Iterable, Mapping
from pathlib import Path
from typing import Any

from . import _environment


class Host:
    """Describes this process to the workers of a hub that it started with the variables `environ`.

    Whenever the description changes, calls get new workers.
    """

    def __init__(self, environ: Mapping[str, str]) -> None:
        # The agent changes the search path.
        self._environ = {**environ, "PATH": None}
        self._sources: dict[str, bytes] = {}
        self._roots: set[str] = set()
        self._edits = 0

    def process(self, overridden: Collection[str], folder: Path) -> dict[str, Any]:
        """Describe the process as it is now, except for its folder and some environment variables."""
        environ = dict(os.environ)
        changed = {name for name, _ in environ.items() ^ self._environ.items()}.difference(overridden)
        return {
            "environ": {name: environ.get(name) for name in sorted(changed)},
            "cwd": str(folder),
            # The folder may be replaced by another of the same name.
            "inode": folder.stat().st_ino,
            "path": [os.path.abspath(folder) for folder in sys.path],
            "argv": list(map(str, sys.argv)),
            # Proxies need it to reach their `multiprocessing.Manager`.
            "authkey": multiprocessing.current_process().authkey.hex(),
        }

    def modules(self, imported: Iterable[str], path: list[str]) -> dict[str, Any]:
        """Describe where these modules are, in addition to `path`, and how often any has been edited."""
        sources, roots = _environment.local_sources(imported)
        self._edits += any(self._sources.get(source, text) != text for source, text in sources.items())
        self._sources |= sources
        self._roots |= roots
        return {"path": path + sorted(self._roots.difference(path)), "edits": self._edits}
