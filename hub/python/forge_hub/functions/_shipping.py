"""Uploads pickled calls, and builds the fields of a job's spec that refer to them.

* A *piece* is a run of bytes that pickles can share. A pickle consists of inline bytes and *spans* (ranges) of pieces.
* A *blob* is one upload. It holds either one large piece or a bundle of pieces.
* A *snapshot* lists the variables that a call needs. Each has a *version*, the hash that names its pickle.
* A *private* pickle may hold secrets. It is hidden from other users, and salted so that its digest reveals nothing.
"""

from __future__ import annotations

import array
import base64
import itertools
import json
import pickle
from collections.abc import Iterable, Iterator, Mapping, Sequence
from importlib import resources
from typing import Any, NamedTuple, cast

from ..files import _blobs, _inputs
from ..files._spool import SHARED_BYTES_MIN, File, Part, Piece, Span
from ..transport._transport import Transport
from . import _captions, _remote
from ._pickling import Packed
from .state._variables import private_hash

#: A call: its arguments if they are all scalars, or else its pickle. A retry has None for a call that has succeeded.
Item = tuple[Any, ...] | Packed | None


class Location(NamedTuple):
    """Where an uploaded piece starts."""

    blob: str
    offset: int


#: The location of each uploaded piece, by its digest.
Locations = dict[str, Location]

#: The file that says what a worker inherits, and which pool it belongs to.
CONTEXT_PATH = ".forge/context.json"
#: The modules of this package that run on workers, by their paths there.
WORKER_MODULES = {
    f".forge/forge{name}": resources.files("forge_hub.functions").joinpath(name).read_bytes()
    for name in ("_remote.py", "_replica.py", "_logging.py", "_captions.py", "_unsent.py")
}
INLINE_BYTES_MAX = 8 << 10
#: A piece of this size is a blob of its own, which later jobs need not upload again. Smaller ones share one.
SEPARATE_BLOB_BYTES_MIN = 1 << 20
#: Maximum number of blobs that a spec refers to, since their digests have to fit into it.
OBJECTS_MAX = 256
#: How many uploaded pieces a job remembers.
LOCATIONS_MAX = 65_536
#: How many small pickles are written together, since a write costs more than pickling a few scalars.
JOINED_ITEMS_MAX = 1024


class Shipper:
    """Uploads one job's data, and remembers what the hub has. If the job `is_open`, later calls may reuse pieces."""

    def __init__(self, transport: Transport, is_open: bool) -> None:
        self._transport = transport
        self._is_open = is_open
        #: Keeps colleagues from checking a guess against a private blob's digest, and two users from having one blob.
        self._salt = private_hash(f"salt {transport.context.key}").encode()
        #: The salted copies of the private pickles of the latest calls, by version.
        self._salted_pickles: dict[str, _Salted] = {}
        self._uploaded: Locations = {}

    def forget(self) -> None:
        """Assume that the hub has nothing."""
        self._uploaded.clear()

    def calls(
        self,
        common_pickles: Mapping[str, Packed | None],
        items: Sequence[Item],
        parameter_names: Sequence[str],
        **settings: Any,
    ) -> dict[str, Any]:
        """Upload calls, and return their fields of a spec. The keys of `common_pickles` become settings."""
        item_pickles = [item for item in items if isinstance(item, Packed)]
        common = list(filter(None, common_pickles.values()))
        state = self._snapshot_pickles([*common, *item_pickles])
        common += state.values()
        refs = {key: value for packed in (*common, *item_pickles) for key, value in packed.refs.items()}

        # An item's pieces are sent inline with the item, unless other items or later calls may have them too.
        may_recur = self._is_open or len(items) == 1
        reusable = [
            piece
            for piece in _shareable_pieces(item_pickles)
            if piece.uses > 1 or (may_recur and len(piece) >= SEPARATE_BLOB_BYTES_MIN)
        ]
        locations = self._upload_pieces(_shareable_pieces([*common, *refs.values()]) + reusable)

        # The settings become the argument of `_remote.Function`.
        settings |= {name: packed and _call(packed, locations) for name, packed in common_pickles.items()}
        settings["state"] = {key: _envelope(each, locations) for key, each in state.items()}
        settings["shared"] = {key: _envelope(each, locations) for key, each in refs.items()}
        return {
            "function": self._inline_or_upload([_pickle_function(settings)], "function"),
            "items": self._inline_or_upload(_pickle_items(items, parameter_names, locations), "items"),
            "objects": sorted({location.blob for location in locations.values()}),
            "argument_jobs": sorted({job for packed in (*common, *item_pickles) for job in packed.jobs}),
        }

    def _snapshot_pickles(self, pickles: Sequence[Packed]) -> dict[str, Packed]:
        """Return the pickles of the snapshots that `pickles` need, and of their variables, by digest or version.

        Private pickles are replaced by salted copies, which are also left in `_salted_pickles` for `_upload_pieces`.
        """
        snapshots = {each.snapshot.packed.digest: each.snapshot for each in pickles if each.snapshot}
        state = {version: value for snapshot in snapshots.values() for version, value in snapshot.values.items()}
        state |= {digest: snapshot.packed for digest, snapshot in snapshots.items()}
        private_versions = {version for snapshot in snapshots.values() for version in snapshot.private}
        self._salted_pickles = {
            version: self._salted_pickles.get(version) or _salted(state[version], self._salt)
            for version in sorted(private_versions)
        }
        return state | {version: salted.packed for version, salted in self._salted_pickles.items()}

    def _upload_pieces(self, pieces: Iterable[Piece]) -> Locations:
        """Upload the private pickles and these pieces, unless the hub has them, and return their locations."""
        private = {each.piece.digest: each.piece for each in self._salted_pickles.values()}
        distinct = {piece.digest: piece for piece in pieces} | private
        locations, separate, bundled = self._plan_uploads(distinct.values())

        def upload(piece: Piece) -> None:
            _blobs.upload(self._transport, [piece], "argument", piece.digest, is_private=piece.digest in private)

        _blobs.in_parallel(upload, separate)
        locations |= self._upload_bundle([piece for piece in bundled if piece.digest not in private], is_private=False)
        locations |= self._upload_bundle([piece for piece in bundled if piece.digest in private], is_private=True)
        if len(self._uploaded) > LOCATIONS_MAX:
            self._uploaded.clear()
        self._uploaded |= locations
        return locations

    def _plan_uploads(self, pieces: Iterable[Piece]) -> tuple[Locations, list[Piece], list[Piece]]:
        """Decide how each piece gets to the hub. A spec can name only `OBJECTS_MAX` blobs, so large pieces go first.

        Return the locations known so far, the pieces to upload as separate blobs, and the pieces to bundle.
        """
        locations = {}
        blobs = set[str]()
        separate = []
        bundled = []
        for piece in sorted(pieces, key=len, reverse=True):
            earlier = self._uploaded.get(piece.digest)
            has_room = len(blobs) < OBJECTS_MAX
            if earlier and (earlier.blob in blobs or has_room):
                locations[piece.digest] = earlier
                blobs.add(earlier.blob)
            elif len(piece) >= SEPARATE_BLOB_BYTES_MIN and has_room:
                # A blob is named by the digest of its contents.
                locations[piece.digest] = Location(blob=piece.digest, offset=0)
                blobs.add(piece.digest)
                separate.append(piece)
            else:
                bundled.append(piece)
        return locations, separate, bundled

    def _upload_bundle(self, pieces: Sequence[Piece], is_private: bool) -> Locations:
        """Upload pieces as one blob, and return their locations in it."""
        if not pieces:
            return {}
        blob = _blobs.upload(self._transport, pieces, "arguments", is_private=is_private)
        offsets = itertools.accumulate(map(len, pieces), initial=0)
        return {piece.digest: Location(blob, offset) for piece, offset in zip(pieces, offsets, strict=False)}

    def _inline_or_upload(self, parts: Sequence[_blobs.Contents], name: str) -> str | dict[str, str]:
        """Return how a spec refers to some bytes: inline if they are few, or else by the digest of their upload."""
        if sum(map(len, parts)) <= INLINE_BYTES_MAX:
            return {"base64": base64.b64encode(b"".join(part[0 : len(part)] for part in parts)).decode()}
        if (digest := _blobs.digest_of(*parts)) not in self._uploaded:
            self._uploaded[digest] = Location(_blobs.upload(self._transport, parts, name, digest), 0)
        return digest

    def manifest(
        self, modules: Mapping[str, bytes], inputs: Sequence[Mapping[str, Any]], packs: Mapping[str, bytes]
    ) -> str:
        """Upload the manifest that lists a worker's files, and return its digest.

        `modules` has the contents of this package's files and of the context file, by path. `inputs` has the manifest
        entries of all other files, whose contents are either uploaded already or in the blobs `packs`.
        """
        # The context differs between executors, so it gets a separate blob and the code need not be uploaded again.
        code, code_entries = _inputs.build_pack({path: text for path, text in modules.items() if path != CONTEXT_PATH})
        context, context_entries = _inputs.build_pack({CONTEXT_PATH: modules[CONTEXT_PATH]})
        entries = [*code_entries, *context_entries, *(entry for entry in inputs if entry["path"] not in modules)]
        manifest = json.dumps(entries).encode()
        manifest_digest = _blobs.digest_of(manifest)
        # A recent job with this manifest probably still holds its blobs. If not, the hub answers `blob_missing`.
        if not self._is_open and manifest_digest in list(self._transport.link.manifests):
            return manifest_digest
        blobs = {_blobs.digest_of(contents): contents for contents in (code, context, manifest)} | dict(packs)

        def upload(digest: str) -> None:
            name = "modules.json" if blobs[digest] is manifest else "modules"
            _blobs.upload(self._transport, [blobs[digest]], name, digest)

        # A claim makes the hub keep a blob for one more submission. Skip the blobs that this job already has, because
        # a second claim on them would never be released.
        new = [digest for digest in blobs if digest not in self._uploaded]
        if new:
            missing = _blobs.claim(self._transport, new)
            _blobs.in_parallel(upload, missing)
            self._uploaded |= {digest: Location(digest, 0) for digest in new}
        return manifest_digest


class _Salted(NamedTuple):
    """A pickle whose bytes are all in one piece, which starts with a salt."""

    packed: Packed
    piece: Piece


def _salted(packed: Packed, salt: bytes) -> _Salted:
    """Copy the salt and all parts of a pickle into one file, and return the pickle as spans of that file."""
    file = File()
    file.write(salt)
    bounds = [len(file)]
    for part in packed.stream + packed.buffers:
        file.write(part.piece[part.start : part.end] if isinstance(part, Span) else part)
        bounds.append(len(file))
    piece = Piece(file, 0, len(file), _blobs.digest_of(file))
    spans: list[Part] = [Span(piece, start, end) for start, end in itertools.pairwise(bounds)]
    stream_count = len(packed.stream)
    return _Salted(Packed(spans[:stream_count], spans[stream_count:], packed.refs, packed.jobs), piece)


def _write_scalars(items: Iterator[Any], names: Sequence[str], file: File, index: array.array[int]) -> None:
    """Append the pickle and the caption of each item to `file`, and the offset of its end to `index`."""
    while calls := list(itertools.islice(items, JOINED_ITEMS_MAX)):
        # An item is None if a retry skips the call.
        captions = _captions.of_scalar_calls(names, calls) if calls[0] else itertools.repeat(b"")
        pickles = [pickle.dumps(call, 5) + caption for call, caption in zip(calls, captions, strict=False)]
        start = len(file)
        index.extend(start + end for end in itertools.accumulate(map(len, pickles)))
        file.write(b"".join(pickles))


def _shareable_pieces(packs: Iterable[Packed]) -> list[Piece]:
    """Return the pieces of these pickles and their input files that are large enough to be shared."""
    parts: list[Part] = []
    for packed in packs:
        parts += packed.stream + packed.buffers
        for _path, _mode, contents in packed.files:
            parts += contents
    return [part.piece for part in parts if isinstance(part, Span) and len(part.piece) >= SHARED_BYTES_MIN]


def _pickle_function(settings: dict[str, Any]) -> bytes:
    """Return a pickle of ``forge_remote.Function(job, settings)``, by hand, since only workers have that module."""
    # Protocol 3 has no frames, so without its final STOP, a pickle can be embedded in another.
    arguments = pickle.MARK + pickle.PERSID + b"job\n" + pickle.dumps(settings, 3)[:-1] + pickle.TUPLE
    return pickle.GLOBAL + b"forge_remote\nFunction\n" + arguments + pickle.REDUCE + pickle.STOP


def _pickle_items(items: Sequence[Item], parameter_names: Sequence[str], locations: Locations) -> list[_blobs.Contents]:
    """Return the contents of a spec's `items`: an index, and then each item's pickle and caption.

    The index holds the number of items, a zero, and the offset at which each item ends.
    """
    pickles = File()
    index = array.array("Q", [len(items), 0])
    for kind, run in itertools.groupby(items, type):
        if kind is not Packed:
            _write_scalars(run, parameter_names, pickles, index)
            continue
        for item in cast(Iterator[Packed], run):
            files = [(path, mode, _locate(parts, locations)) for path, mode, parts in item.files]
            # An item is loaded for just one call, so its arrays can use writable buffers without copying them.
            pickle.dump([_call(item, locations, buffer_type=bytearray), files], pickles, 5)
            pickles.write(item.caption)
            index.append(len(pickles))
    return [index.tobytes(), pickles]


def _call(packed: Packed, locations: Locations, buffer_type: type = bytes) -> _remote.Call:
    return _envelope(packed, locations, buffer_type), packed.snapshot.packed.digest if packed.snapshot else None


def _envelope(packed: Packed, locations: Locations, buffer_type: type = bytes) -> _remote.Envelope:
    return _locate(packed.stream, locations), _locate(packed.buffers, locations, buffer_type)


def _locate(parts: list[Part], locations: Locations, inline_type: type = bytes) -> list[_remote.Part]:
    """Replace each span by its range in a blob or, if its piece was not uploaded, by its bytes."""
    located: list[_remote.Part] = []
    for part in parts:
        if not isinstance(part, Span):
            located.append(part)
        elif part.piece.digest in locations:
            blob, offset = locations[part.piece.digest]
            located.append((blob, offset + part.start, part.end - part.start))
        else:
            located.append(inline_type(part.piece[part.start : part.end]))
    return located
