"""The input files of calls."""

from __future__ import annotations

import fnmatch
import functools
import glob
import inspect
import json
import os
import re
from collections.abc import Callable, Iterable, Mapping, Sequence
from pathlib import Path, PurePath
from typing import Any

from ..errors import InvalidRequestError
from ..transport._transport import Transport
from . import _blobs, _folder
from ._private import SUSPICIOUS, InputFilter, refuse_secrets
from ._saving import parents
from ._spool import Part, Spool

PathLike = str | os.PathLike[str]
Paths = PathLike | Iterable[PathLike]

FILES_MAX = 100_000
#: Maximum size of a file that is uploaded in a pack, together with other small files.
PACKED_BYTES_MAX = 1 << 20
PACK_BYTES = 16 << 20


def listed(paths: Any) -> list[Any]:
    """Return an option that is one path, or several, as a list."""
    return [] if paths is None else [paths] if isinstance(paths, (str, os.PathLike)) or callable(paths) else list(paths)


def _matches(given: PathLike) -> list[str]:
    pattern = os.path.expanduser(given)
    if matches := [pattern] if os.path.exists(pattern) else sorted(glob.glob(pattern, recursive=True)):
        return matches
    raise InvalidRequestError(f"no file matches the input `{pattern}`", "invalid_request")


def _within(folder: Path, path: PathLike) -> Path | None:
    """Return the part of a path below a resolved folder. Links above the folder are resolved, but none inside it."""
    absolute = Path(os.path.abspath(path))
    if absolute.is_relative_to(folder):
        return absolute.relative_to(folder)
    for ancestor in (absolute, *absolute.parents):
        if Path(os.path.realpath(ancestor)) == folder:
            return absolute.relative_to(ancestor)
    return None


def output_path(folder: Path, given: PathLike) -> str:
    """Return an output's path relative to a resolved folder. One outside it is left for the hub to reject."""
    return (_within(folder, folder / given) or PurePath(given)).as_posix()


def _find(patterns: Paths, workdir: Path | None) -> dict[str, Path]:
    """Return the files and empty folders, by their path on the worker. One outside this folder goes by its name."""
    found: dict[str, Path] = {}
    private = InputFilter()
    suspicious: set[Path] = set()
    for pattern in map(os.path.expanduser, listed(patterns)):
        reasons = {Path(os.path.abspath(match)): private.check_match(match, pattern) for match in _matches(pattern)}
        suspicious.update(match for match, reason in reasons.items() if reason == SUSPICIOUS)
        matches = [match for match, reason in reasons.items() if not reason]
        if not matches and SUSPICIOUS not in reasons.values():
            detail = (
                f"every match of the input `{pattern}` is listed in a `.forgeignore`, "
                "or is left out by default (such as credentials and version control)"
            )
            raise InvalidRequestError(detail, "invalid_request", ["to send a file anyway, name it without wildcards"])
        for match in matches:
            place = _within(workdir or Path.cwd(), match) or _within(Path.cwd(), match) or Path(match.name)
            for source in contents(match, suspicious):
                path = (place / source.relative_to(match)).as_posix()
                if path != "." and not found.setdefault(path, source).samefile(source):
                    raise InvalidRequestError(
                        f"the inputs {found[path]} and {source} would both be `{path}`", "path_collision"
                    )
                if len(found) > FILES_MAX:
                    fix = "put small files into an archive"
                    raise InvalidRequestError(f"`inputs` has more than {FILES_MAX:,} files", "too_many_inputs", [fix])
    refuse_secrets([os.path.relpath(source) for source in suspicious.difference(found.values())])
    # A folder whose contents were all left out was recorded as empty, but another pattern may have filled it.
    filled = {folder.as_posix() for path in found for folder in PurePath(path).parents}
    return {path: source for path, source in found.items() if not (path in filled and source.is_dir())}


def contents(path: Path, suspicious: set[Path]) -> list[Path]:
    """Return the files and empty folders of an input, and add those that may hold secrets to `suspicious` instead."""
    if path.is_file():
        return [path]
    listing = _folder.select(path, keeps_links=False)
    withheld = {listing.files[name] for name, reason in listing.withheld.items() if reason == SUSPICIOUS}
    suspicious |= withheld
    return [source for source in listing.files.values() if source not in withheld] or [path]


def _selected(selector: Callable[..., Paths], args: tuple[Any, ...], kwargs: dict[str, Any]) -> list[PathLike]:
    """Return the paths that a selector chooses for a call, given only those keywords that it accepts."""
    accepted = {name: value for name, value in kwargs.items() if _accepts(selector, args, name)}
    return listed(selector(*args, **accepted))


def _accepts(function: Callable[..., Any], args: tuple[Any, ...], keyword: str) -> bool:
    try:
        inspect.signature(function).bind_partial(*args, **{keyword: None})
    except (TypeError, ValueError):  # A compiled function such as `str` has no signature.
        return False
    return True


def _places_of(files: dict[str, Path]) -> dict[Path, Path]:
    """Return the path on the worker of each file and of its folders, by their paths here."""
    pairs = (
        zip((source, *source.parents), (Path(path), *Path(path).parents[:-1]), strict=False)
        for path, source in files.items()
    )
    return {here: there for each in pairs for here, there in each}


def prepare_in_place(inputs: Sequence[Any], outputs: Sequence[str]) -> None:
    """For calls that run in the current folder, check the inputs and create the folders of the outputs."""
    for pattern in inputs:
        if not callable(pattern):
            _matches(pattern)
    for pattern in outputs:
        os.makedirs(os.path.dirname(re.split(r"[*?[{]", pattern)[0]) or ".", exist_ok=True)


def upload_pack(transport: Transport, files: dict[str, bytes], name: str) -> list[dict[str, Any]]:
    """Upload small files as one blob, and return their entries in a manifest."""
    pack, entries = build_pack(files)
    if pack:
        _blobs.upload(transport, [pack], name, entries[0]["blob"])
    return entries


def build_pack(files: dict[str, bytes]) -> tuple[bytes, list[dict[str, Any]]]:
    """Return one blob with the contents of small files, and their entries in a manifest."""
    pack = b"".join(files.values())
    blob = _blobs.digest_of(pack) if pack else None
    entries = []
    offset = 0
    for path, contents in files.items():
        entries.append(
            {"path": path, "digest": _blobs.digest_of(contents), "bytes": len(contents), "blob": blob, "offset": offset}
        )
        offset += len(contents)
    return pack, entries


class Inputs:
    """The options `inputs` and `workdir` of one job or executor.

    `in_project` makes an absolute path relative to the project that travels with the calls, or returns None.
    """

    def __init__(
        self,
        given: Any,
        outputs: Sequence[str],
        in_project: Callable[[str], str | None] = lambda _: None,
        workdir: Path | None = None,
    ) -> None:
        self._in_project = in_project
        self._workdir = workdir
        self._given_paths = [each for each in given if not callable(each)]
        self._shared, self._links = self._list_shared()
        #: What `_stamp` has returned for the last upload.
        self._uploaded_stamp: object = None
        self._named = [Path(each).expanduser().resolve() for each in (*self._given_paths, workdir) if each]
        self.selectors: list[Callable[..., Paths]] = [each for each in given if callable(each)]
        self.outputs = [re.sub(r"\{\w+\}", "*", pattern) for pattern in outputs]
        #: The project's files that are left out because they match one of the `outputs`.
        self.hidden_by_outputs: set[str] = set()
        #: The manifest entries of files that the hub has from an earlier job.
        self._kept: list[dict[str, Any]] = []
        self._own: dict[str, Path] = {}
        self._folder = workdir or Path.cwd()
        for path, source in self._shared.items():
            if not workdir and self.is_output(path) and source.is_file():
                fix = "inputs are read-only; remove the file from `inputs`, or have each call write new files"
                raise InvalidRequestError(f"`{path}` is both an input and an output", "path_collision", [fix])

    def _list_shared(self) -> tuple[dict[str, Path], dict[str, str]]:
        """Return the local path of each file that all calls get, and the target of each link, by path on a worker."""
        workdir = self._workdir
        listing = _folder.select(workdir, keeps_links=True) if workdir else _folder.Listing()
        named = _find(self._given_paths, workdir)
        covered = {*named, *(parent for path in named for parent in parents(path))}
        unnamed = {path: source for path, source in listing.files.items() if path not in covered}
        links = {path: target for path, target in listing.links.items() if path in unnamed}
        if workdir:
            refuse_secrets([path for path in unnamed if listing.withheld.get(path) == SUSPICIOUS])
            _folder.check_size(workdir, {path: unnamed[path] for path in unnamed.keys() - links})
        return unnamed | named, links

    def list_again(self) -> bool:
        """Look at the local files again, and return whether they may have changed since the last upload."""
        shared, self._links = self._list_shared()
        # Earlier calls may have saved their outputs into an input folder.
        self._shared = {path: source for path, source in shared.items() if self._workdir or not self.is_output(path)}
        vars(self).pop("_places", None)
        return self._stamp() != self._uploaded_stamp

    def _stamp(self) -> object:
        """Return a value that changes whenever one of the shared files does."""
        files = {path: source for path, source in self._shared.items() if path not in self._links}
        return self._links, {path: _folder.stamp(source) for path, source in files.items()}

    def keep(self, transport: Transport, spec: Mapping[str, Any]) -> list[dict[str, Any]]:
        """Give all calls the shared inputs of earlier ones, in place of local files, and return their entries."""
        manifest = json.load(_blobs.read_blob(transport, spec["modules"]))
        if place := spec.get("workdir") or spec.get("cwd"):
            inside = [entry for entry in manifest if entry["path"].startswith(f"{place}/")]
            manifest = [entry | {"path": entry["path"].removeprefix(f"{place}/")} for entry in inside]
        # Unlike the files of the project, inputs have modification times.
        self._kept = [entry for entry in manifest if spec.get("workdir") or "mtime_ns" in entry]
        self._shared = {entry["path"]: Path.cwd() / entry["path"] for entry in self._kept}
        return self._kept

    def upload(self, transport: Transport) -> list[dict[str, Any]]:
        """Upload the files that all calls get, and return their entries in a manifest."""
        if self._kept:
            return self._kept
        self._uploaded_stamp = self._stamp()
        entries: list[dict[str, Any]] = []
        small = {}
        size = 0
        for path, source in self._shared.items():
            if path in self._links:
                entries.append({"path": path, "type": "link", "target": self._links[path]})
            elif source.is_dir():
                entries.append({"path": path, "type": "folder"})
            elif not os.access(source, os.R_OK):
                entries.append({"path": path, "type": "placeholder", "bytes": source.stat().st_size})
            elif (length := source.stat().st_size) > PACKED_BYTES_MAX:
                entries.append({"path": path, "digest": _blobs.upload_file(transport, source), "bytes": length})
            else:
                small[path], size = source.read_bytes(), size + length
            if size > PACK_BYTES:
                entries += upload_pack(transport, small, "inputs")
                small = {}
                size = 0
        entries += upload_pack(transport, small, "inputs")
        for entry in entries:
            if "digest" in entry:
                status = self._shared[entry["path"]].stat()
                entry |= {"mtime_ns": status.st_mtime_ns, "executable": bool(status.st_mode & 0o100)}
        return entries

    def select(self, args: tuple[Any, ...], kwargs: dict[str, Any], spool: Spool) -> list[tuple[str, int, list[Part]]]:
        """Return the files that only the call with these arguments gets."""
        files = []
        if self.selectors:
            self._own = _find(
                [path for selector in self.selectors for path in _selected(selector, args, kwargs)], self._workdir
            )
        for path, source in self._own.items():
            if path not in self._shared and source.is_file():
                with source.open("rb") as file:
                    parts = [spool.add(chunk) for chunk in iter(functools.partial(file.read, PACK_BYTES), b"")]
                files.append((path, 0o555 if source.stat().st_mode & 0o100 else 0o444, parts))
        return files

    def relocate(self, path: Path) -> Path:
        """Return where a worker finds an input that is named by an absolute path, or by one through ``..``."""
        if not path.is_absolute() and ".." not in path.parts:
            return path
        if self._workdir and path.is_absolute() and (inside := _within(self._workdir, path)):
            return inside
        if path.is_absolute() and not self.selectors and self._in_project(str(path)) is not None:
            # The project's copy has the shared inputs next to its own files.
            return path
        return self._place_of(path) or path

    def _place_of(self, path: PathLike) -> Path | None:
        """Return the path on a worker of a local file or folder, if it is an input."""
        source = Path(os.path.abspath(path))
        return self._places.get(source) or _places_of(self._own).get(source)

    @functools.cached_property
    def _places(self) -> dict[Path, Path]:
        return _places_of(self._shared)

    def has_folder(self, folder: str) -> bool:
        """Return whether all of a local folder has been named."""
        return any(_within(named, folder) for named in self._named)

    def moved(self) -> dict[Path, str]:
        """Return the paths on a worker of the shared inputs that lie outside its folder here."""
        return {source: path for path, source in self._shared.items() if not _within(self._folder, source)}

    def is_output(self, path: str) -> bool:
        """Return whether a declared output covers a path on a worker."""
        prefix = f"{path}/"
        # In `fnmatch`, `*` also matches a slash.
        names = prefix.split("/")[:-1]
        return any(
            fnmatch.fnmatch(prefix, f"{output}/*")
            if "**" in output
            else fnmatch.fnmatch("/".join(names[: output.count("/") + 1]), output)
            for output in self.outputs
        )
