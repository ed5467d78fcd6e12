"""What the workers of `local`, and those that run in place, inherit from this process."""

from __future__ import annotations

import base64
import multiprocessing
import os
import re
import sys
import tempfile
import zlib
from collections.abc import Collection, Iterable, Mapping
from pathlib import Path
from typing import Any

from ..errors import warn
from . import _environment

_NOT_UTF8 = re.compile("[\ud800-\udfff]")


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


class SharedDisk(Host):
    """Describes this process to workers on other machines, which share its folder and its interpreter."""

    def process(self, overridden: Collection[str], folder: Path) -> dict[str, Any]:
        # Colleagues can read this description, so the variables and the arguments travel privately instead.
        return super().process(overridden, folder) | {"environ": {}, "argv": sys.argv[:1], "authkey": ""}

    @staticmethod
    def environment() -> dict[str, str]:
        """Return the entry of `env` that has this process's variables, except Forge's and SSH's."""
        entries = []
        for name, value in sorted(os.environ.items()):
            if _NOT_UTF8.search(name + value):
                warn(f"calls do not get the environment variable {name!r}, which is not UTF-8")
            elif not name.startswith(("FORGE_", "SSH_")):
                entries.append(f"{name}={value}")
        return {"SUBMIT_ENVIRONMENT": base64.b64encode(zlib.compress("\0".join(entries).encode())).decode()}

    @staticmethod
    def write_marker(folder: Path, user: str) -> dict[str, Any]:
        """Leave a token by which agents recognise a folder, and return the `in_place` of a spec."""
        token = os.urandom(16).hex()
        flags = os.O_WRONLY | os.O_CREAT | os.O_APPEND | os.O_NOFOLLOW | os.O_NONBLOCK
        with open(os.open(folder / f".forge-disk-{os.getuid()}", flags, 0o644), "wb", buffering=0) as file:
            os.fchmod(file.fileno(), 0o644)
            length = file.write(f"{token}\n".encode())
            marker = f"{os.getuid()}:{os.fstat(file.fileno()).st_ino}:{file.tell() - length}:{token}"
        # `os.umask` could read the mask only by changing it, for all threads.
        with tempfile.TemporaryDirectory() as scratch:
            os.mkdir(f"{scratch}/probe")
            umask = ~os.stat(f"{scratch}/probe").st_mode & 0o777
        return {"folder": str(folder), "marker": marker, "user": user, "umask": umask, "python": sys.executable}


SHARED_DISK = SharedDisk({})
