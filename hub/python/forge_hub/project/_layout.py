"""Where a worker finds the client's files, and the entries of the manifest that put them there."""

from __future__ import annotations

import functools
import os
import posixpath
import re
from collections.abc import Iterable
from dataclasses import dataclass
from pathlib import PurePath
from typing import Any

from ..files._inputs import Inputs, build_pack
from ..files._saving import parents
from ._disk import File

#: Local files keep their absolute paths below this folder, and thus their positions relative to each other.
MIRROR = ".forge/client-files"
#: The folder for the installed packages that an agent cannot get from an index.
SITE_PACKAGES = ".forge/site-packages"


def mirrored(path: str) -> str:
    """Return the path in a worker's directory for an absolute path here."""
    drive, rest = os.path.splitdrive(path)
    folder = re.sub(r"\W", "", drive)
    return posixpath.normpath(f"{MIRROR}/{folder}/{rest.replace(os.sep, '/')}")


@dataclass(frozen=True)
class Environment:
    """What a worker needs besides its interpreter. Paths are relative to its directory."""

    #: The files to send, by path. Always includes `cloudpickle/`. None stands for a folder.
    files: dict[str, File | None]
    #: Sorted requirements such as `numpy==2.1.0`. If there are none, omit `packages` from the spec.
    packages: list[str]
    #: The folders to put on `sys.path`.
    import_path: list[str]
    #: Where each project is, by its absolute path here.
    roots: dict[str, str]
    #: The files and folders of the projects that do not travel.
    left_out: list[str]

    @functools.cached_property
    def _packed(self) -> tuple[dict[str, bytes], list[dict[str, Any]]]:
        # Each type of file has a blob, so that editing code uploads neither data nor packages again.
        groups: dict[str, dict[str, bytes]] = {}
        for path, file in self.files.items():
            if file:
                kind = "code" if path.endswith((".py", ".toml", ".yaml", ".yml")) else "data"
                groups.setdefault(kind if path.startswith(MIRROR) else "packages", {})[path] = file.contents
        blobs = {}
        entries = []
        for pack, packed in map(build_pack, groups.values()):
            entries += packed
            if pack:
                blobs[packed[0]["blob"]] = pack
        for entry in entries:
            if (file := self.files[entry["path"]]) and file.is_executable:
                entry["executable"] = True
        filled = _folders_of(self.files)
        empty = [path for path, file in self.files.items() if not file and path not in filled]
        return blobs, entries + [{"path": path, "type": "folder"} for path in empty]

    def blobs(self, entries: list[dict[str, Any]]) -> dict[str, bytes]:
        """Return those of its blobs that a manifest uses, by digest."""
        used = {entry.get("blob") for entry in entries}
        return {digest: pack for digest, pack in self._packed[0].items() if digest in used}

    def entries(self, inputs: Inputs) -> list[dict[str, Any]]:
        """Return the entries of a manifest, with links to the job's inputs and outputs that lie in a project."""
        entries = self._packed[1]
        targets = {
            place: target
            for source, target in inputs.places.items()
            if (place := self._place_of(source))
            and not (place in self.files and self._has_other(place, target, inputs))
        }
        if not targets:
            return entries
        links = {place: target for place, target in targets.items() if targets.keys().isdisjoint(parents(place))}
        replaced = links.keys() | _folders_of(links)
        kept = [
            each for each in entries if each["path"] not in replaced and links.keys().isdisjoint(parents(each["path"]))
        ]
        return kept + [
            {"path": place, "type": "link", "target": "../" * place.count("/") + target}
            for place, target in links.items()
        ]

    def entries_with_workdir(self, place: str, contents: list[dict[str, Any]]) -> list[dict[str, Any]]:
        """Return the entries of a manifest in which a working directory replaces the project's files at `place`."""
        above = {place, *parents(place)}
        kept = [each for each in self._packed[1] if each["path"] not in above and place not in parents(each["path"])]
        moved = [each | {"path": f"{place}/{each['path']}"} for each in contents]
        return kept + (moved or [{"path": place, "type": "folder"}])

    def missing(self, inputs: Inputs, workdir_place: str) -> list[str]:
        """Return the paths that are left out, and that neither the inputs nor a working directory provide."""
        if workdir_place:
            return [path for path in self.left_out if workdir_place not in parents(path)]
        provided = set(map(self._place_of, inputs.places))
        return [path for path in self.left_out if path not in provided]

    def _place_of(self, source: PurePath) -> str | None:
        for root, place in self.roots.items():
            if str(source).startswith(root + os.sep):
                return f"{place}/{source.relative_to(root).as_posix()}"
        return None

    def _has_other(self, place: str, target: str, inputs: Inputs) -> bool:
        """Return whether a link would hide code, or a file that is neither an input nor an output."""
        if self.files[place]:
            return False
        inside = (
            path.removeprefix(place) for path, file in self.files.items() if file and path.startswith(f"{place}/")
        )
        return any(path.endswith(".py") or not inputs.covers(target + path) for path in inside)


def _folders_of(paths: Iterable[str]) -> set[str]:
    return {folder for path in paths for folder in parents(path)}
