"""Reads files once for each version, and notices when something that was read has changed."""

from __future__ import annotations

import functools
import os
import sys
import warnings
from dataclasses import dataclass, field

from ..files._folder import stamp
from ._imports import imports_within

CACHED_FILES_MAX = 20_000


@dataclass
class File:
    """One version of a file."""

    contents: bytes
    is_executable: bool = False
    stamp: object = field(default=None, compare=False)

    @functools.cached_property
    def imports(self) -> frozenset[str]:
        """The modules that the file may import as Python code."""
        try:
            with warnings.catch_warnings():
                warnings.simplefilter("ignore")
                return imports_within(compile(self.contents, "<module>", "exec", dont_inherit=True))
        except (SyntaxError, ValueError):
            # If the worker imports this file, it reports the error.
            return frozenset()


_files: dict[str, File] = {}


def read(path: str) -> File:
    """Return a file as it is now."""
    current = stamp(path)
    known = _files.get(path)
    if known and known.stamp == current:
        return known
    with open(path, "rb") as stream:
        file = File(stream.read(), bool(os.fstat(stream.fileno()).st_mode & 0o100), current)
    if known and known == file:
        known.stamp = current
        return known
    if len(_files) >= CACHED_FILES_MAX:
        _files.clear()
    _files[path] = file
    return file


class Watch:
    """The files and folders on which a result depends."""

    def __init__(self) -> None:
        self._stamps: dict[str, object] = {}
        #: The result holds only until one of these modules is imported.
        self.modules: set[str] = set()

    def add(self, path: str, version: File | None = None) -> None:
        """Depend on a `version` that has been read, or on a path that is about to be looked at and need not exist."""
        if path not in self._stamps:
            self._stamps[path] = version.stamp if version else stamp(path)

    def read(self, path: str) -> File:
        """Depend on a file, and return it."""
        file = read(path)
        self.add(path, file)
        return file

    def has_changed(self) -> bool:
        if any(name in sys.modules for name in self.modules):
            return True
        return any(stamp(path) != known for path, known in self._stamps.items())
