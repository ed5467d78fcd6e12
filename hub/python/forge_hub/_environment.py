"""Finds what a pickle needs on a worker: local modules to ship, and installed distributions to pin."""

from __future__ import annotations

import sys
from collections.abc import Iterable
from dataclasses import dataclass
from typing import Any

import cloudpickle


class RecordingPickler(cloudpickle.Pickler):  # type: ignore[misc]
    """A pickler (protocol 5) that adds to `imported` the name of every module that its pickles need."""

    def __init__(self, file: Any, imported: set[str]) -> None:
        super().__init__(file, protocol=5)
        self.imported = imported


@dataclass(frozen=True)
class Environment:
    """What a worker needs besides its interpreter."""

    files: dict[str, bytes]
    """The contents of the files to put on `sys.path`, by relative path. Always includes `cloudpickle/`."""
    packages: list[str]
    """Sorted requirements such as `numpy==2.1.0`. If there are none, omit `packages` from the spec."""


def capture(imported: Iterable[str], *, pin: bool) -> Environment:
    """Return what the modules in `imported` need. Without `pin`, installed packages are left to the agent."""
    raise NotImplementedError


def python_version() -> str:
    """Return the version of this interpreter as a job states it, such as `3.11`."""
    return f"{sys.version_info.major}.{sys.version_info.minor}"
