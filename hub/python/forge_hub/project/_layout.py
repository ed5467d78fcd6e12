"""Where a worker finds the client's files, and the entries of the manifest that put them there."""

from __future__ import annotations

import functools
import os
import posixpath
import re
from collections.abc import Collection, Iterable
from dataclasses import dataclass, replace
from typing import Any

from ..errors import warn
from ..files._inputs import Inputs, build_pack
from ..files._private import quote
from ..files._saving import parents
from ._disk import File
from ._tree import Node, Placeholder

#: Local files keep their absolute paths below this folder, and thus their positions relative to each other.
MIRROR = ".forge/client-files"
#: The folder for the installed packages that an agent cannot get from an index.
SITE_PACKAGES = ".forge/site-packages"
#: How many folders a job may ask to see at their own paths.
FOLDERS_MAX = 16


def mirrored(path: str) -> str:
    """Return the path in a worker's directory for an absolute path here."""
    drive, rest = os.path.splitdrive(path)
    folder = re.sub(r"\W", "", drive)
    return posixpath.normpath(f"{MIRROR}/{folder}/{rest.replace(os.sep, '/')}")


@dataclass(frozen=True)
class Environment:
    """What a worker needs besides its interpreter. Paths are relative to its directory."""

    #: The files to send, by path. Always includes `cloudpickle/`.
    files: dict[str, Node]
    #: Sorted requirements such as `numpy==2.1.0`. If there are none, omit `packages` from the spec.
    packages: list[str]
    #: The folders to put on `sys.path`.
    import_path: list[str]
    #: Where each project is, by its absolute path here.
    roots: dict[str, str]
    #: Whether the versions of some packages have yet to be chosen.
    is_unresolved: bool = False
    #: Identifies what is installed here, if all of the packages are pinned from that.
    venv: str | None = None

    @functools.cached_property
    def _packed(self) -> tuple[dict[str, bytes], list[dict[str, Any]]]:
        # Each type of file has a blob, so that editing code uploads neither data nor packages again.
        groups: dict[str, dict[str, bytes]] = {}
        for path, file in self.files.items():
            if isinstance(file, File):
                kind = "code" if path.endswith((".py", ".toml", ".yaml", ".yml")) else "data"
                groups.setdefault(kind if path.startswith(MIRROR) else "packages", {})[path] = file.contents
        blobs = {}
        entries = []
        for pack, packed in map(build_pack, groups.values()):
            entries += packed
            if pack:
                blobs[packed[0]["blob"]] = pack
        for entry in entries:
            if isinstance(file := self.files[entry["path"]], File) and file.is_executable:
                entry["executable"] = True
        for path, file in self.files.items():
            if isinstance(file, Placeholder):
                entries.append({"path": path, "type": "placeholder", "bytes": file.bytes})
            elif file is None:
                entries.append({"path": path, "type": "folder"})
        return blobs, entries

    def without_sizes(self) -> Environment:
        """Return a copy that stays equal while files that are not sent only change their contents."""
        files = {path: Placeholder(0) if isinstance(file, Placeholder) else file for path, file in self.files.items()}
        return replace(self, files=files)

    def blobs(self, entries: list[dict[str, Any]]) -> dict[str, bytes]:
        """Return those of its blobs that a manifest uses, by digest."""
        used = {entry.get("blob") for entry in entries}
        return {digest: pack for digest, pack in self._packed[0].items() if digest in used}

    def entries(
        self, place: str, inputs: Inputs, uploaded: list[dict[str, Any]], is_workdir: bool, volumes: Collection[str]
    ) -> list[dict[str, Any]]:
        """Return the entries of a manifest for calls that run at `place`, where the `uploaded` inputs go too."""
        by_path = {}
        for entry in self._packed[1]:
            path = entry["path"].removeprefix(f"{place}/")
            if path != entry["path"]:
                # Calls write their outputs anew.
                is_output = inputs.is_output(path) and entry.get("type") != "folder" and not path.endswith(".py")
                if is_output:
                    inputs.hidden_by_outputs.add(path)
                if is_workdir or is_output or path.partition("/")[0] in volumes:
                    continue
                # A call may bring its own version of any file.
                entry = entry | {"writable": True} if inputs.selectors or inputs.is_output(path) else entry
            by_path[entry["path"]] = entry
        named = {f"{place}/{entry['path']}": entry for entry in uploaded}
        unlisted = [
            file.folder for path in by_path if isinstance(file := self.files[path], Placeholder) and file.folder
        ]
        for source, path in inputs.moved().items():
            for root, copy in self.roots.items():
                if source.is_relative_to(root):
                    link = f"{copy}/{source.relative_to(root).as_posix()}"
                    target = posixpath.relpath(f"{place}/{path}", posixpath.dirname(link))
                    is_near = copy in parents(place)
                    named[link] = {"type": "link", "target": target} if is_near else named[f"{place}/{path}"]
        if unlisted := [folder for folder in unlisted if not inputs.has_folder(folder)]:
            problem = (
                f"calls do not see the files in {quote(map(os.path.relpath, unlisted))}, because there are too many"
            )
            warn(f"{problem}; name such a folder in `inputs`, or list it in a `.forgeignore`")
        by_path |= {path: entry | {"path": path} for path, entry in named.items()}
        by_path[place] = {"path": place, "type": "folder"}
        filled = _folders_of(by_path)
        return [entry for path, entry in by_path.items() if path not in filled or "digest" in named.get(path, ())]

    def client_paths(self, workdir: dict[str, str]) -> dict[str, Any]:
        """Return the spec's `client`, which asks for the outermost of the projects and the working directory."""
        places = self.roots | workdir
        outermost = [path for path in places if not any(path.startswith(other + os.sep) for other in places)]
        folders = [{"path": path, "input": places[path]} for path in outermost[:FOLDERS_MAX]]
        return {"home": os.path.expanduser("~"), "folders": folders}


def _folders_of(paths: Iterable[str]) -> set[str]:
    return {folder for path in paths for folder in parents(path)}
