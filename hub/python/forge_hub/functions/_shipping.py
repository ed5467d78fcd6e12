"""Uploads packed calls, and builds the parts of a spec that refer to them."""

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

#: The blob and the offset of each uploaded piece, by its digest.
Places = dict[str, tuple[str, int]]

#: The file that says what a worker inherits, and which pool it belongs to.
CONTEXT_PATH = ".forge/context.json"
#: The modules of this package that run on workers, by their paths there.
WORKER_MODULES = {
    f".forge/forge{name}": resources.files("forge_hub.functions").joinpath(name).read_bytes()
    for name in ("_remote.py", "_replica.py", "_logging.py", "_captions.py")
}
INLINE_BYTES_MAX = 8 << 10
#: A piece of this size is a blob of its own, which later jobs need not upload again. Smaller ones share one.
OWN_BLOB_BYTES_MIN = 1 << 20
#: Maximum number of blobs that a spec refers to, since their digests have to fit into it.
OBJECTS_MAX = 256
#: How many uploaded pieces a job remembers.
PLACES_MAX = 65_536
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
        self._private: dict[str, _Salted] = {}
        self._places: Places = {}

    def forget(self) -> None:
        """Assume that the hub has nothing."""
        self._places.clear()

    def calls(
        self, named: Mapping[str, Packed | None], items: Sequence[Item], parameter_names: Sequence[str], **settings: Any
    ) -> dict[str, Any]:
        """Upload calls, and return their fields of a spec. `named` has the pickles common to all items."""
        own = [item for item in items if isinstance(item, Packed)]
        common = list(filter(None, named.values()))
        state = self._state_of([*common, *own])
        common += state.values()
        refs = {key: value for packed in (*common, *own) for key, value in packed.refs.items()}

        # The large pieces of an item stay within it, unless other items or later calls may have them too.
        may_recur = self._is_open or len(items) == 1
        shared = [piece for piece in _pieces(own) if piece.uses > 1 or (may_recur and len(piece) >= OWN_BLOB_BYTES_MIN)]
        places = self._place(_pieces([*common, *refs.values()]) + shared)

        # The settings become the argument of `_remote.Function`.
        settings |= {name: packed and _call(packed, places) for name, packed in named.items()}
        settings["state"] = {key: _envelope(each, places) for key, each in state.items()}
        settings["shared"] = {key: _envelope(each, places) for key, each in refs.items()}
        return {
            "function": self._source([_pickle_function(settings)], "function"),
            "items": self._source(_pickle_items(items, parameter_names, places), "items"),
            "objects": sorted({blob for blob, _ in places.values()}),
            "argument_jobs": sorted({job for packed in (*common, *own) for job in packed.jobs}),
        }

    def _state_of(self, pickles: Sequence[Packed]) -> dict[str, Packed]:
        """Return the snapshots of some pickles and the versions in them, by name.

        Private versions are salted, and kept in `_private` for `_place` to upload.
        """
        snapshots = {each.snapshot.packed.digest: each.snapshot for each in pickles if each.snapshot}
        state = {version: value for each in snapshots.values() for version, value in each.values.items()}
        state |= {digest: each.packed for digest, each in snapshots.items()}
        private = {version for each in snapshots.values() for version in each.private}
        self._private = {each: self._private.get(each) or _salted(state[each], self._salt) for each in sorted(private)}
        return state | {version: each.packed for version, each in self._private.items()}

    def _place(self, pieces: Iterable[Piece]) -> Places:
        """Upload the private pickles and these pieces, and return the blob and the offset of each."""
        private = {each.piece.digest: each.piece for each in self._private.values()}
        distinct = {piece.digest: piece for piece in pieces} | private
        places, alone, packed = self._sort(distinct.values())

        def upload(piece: Piece) -> None:
            _blobs.upload(self._transport, [piece], "argument", piece.digest, is_private=piece.digest in private)

        _blobs.in_parallel(upload, alone)
        places |= self._pack([piece for piece in packed if piece.digest not in private], is_private=False)
        places |= self._pack([piece for piece in packed if piece.digest in private], is_private=True)
        if len(self._places) > PLACES_MAX:
            self._places.clear()
        self._places |= places
        return places

    def _sort(self, pieces: Iterable[Piece]) -> tuple[Places, list[Piece], list[Piece]]:
        """Return the places that are settled, the pieces to upload as blobs of their own, and those to pack together.

        A spec can name only `OBJECTS_MAX` blobs, so the largest pieces come first.
        """
        places = {}
        blobs = set[str]()
        alone = []
        packed = []
        for piece in sorted(pieces, key=len, reverse=True):
            uploaded_in, offset = self._places.get(piece.digest, ("", 0))
            has_room = len(blobs) < OBJECTS_MAX
            if uploaded_in and (uploaded_in in blobs or has_room):
                places[piece.digest] = (uploaded_in, offset)
                blobs.add(uploaded_in)
            elif len(piece) >= OWN_BLOB_BYTES_MIN and has_room:
                places[piece.digest] = (piece.digest, 0)
                blobs.add(piece.digest)
                alone.append(piece)
            else:
                packed.append(piece)
        return places, alone, packed

    def _pack(self, pieces: Sequence[Piece], is_private: bool) -> Places:
        """Upload pieces as one blob, and return their places in it."""
        if not pieces:
            return {}
        blob = _blobs.upload(self._transport, pieces, "arguments", is_private=is_private)
        offsets = itertools.accumulate(map(len, pieces), initial=0)
        return {piece.digest: (blob, offset) for piece, offset in zip(pieces, offsets, strict=False)}

    def _source(self, parts: Sequence[_blobs.Contents], name: str) -> str | dict[str, str]:
        """Return how a spec refers to some bytes: inline if they are few, or else by the digest of their upload."""
        if sum(map(len, parts)) <= INLINE_BYTES_MAX:
            return {"base64": base64.b64encode(b"".join(part[0 : len(part)] for part in parts)).decode()}
        if (digest := _blobs.digest_of(*parts)) not in self._places:
            self._places[digest] = (_blobs.upload(self._transport, parts, name, digest), 0)
        return digest

    def manifest(
        self, modules: Mapping[str, bytes], inputs: Sequence[Mapping[str, Any]], packs: Mapping[str, bytes]
    ) -> str:
        """Upload the list of a worker's files, and return its digest.

        It has the `modules`, given with their contents, and the entries `inputs`, whose contents are uploaded already
        or are in `packs`. A blob that the hub has is only *claimed*, which keeps it until the job is submitted.
        """
        # The context differs between executors, which should not make them upload all modules again.
        code, code_entries = _inputs.build_pack({path: text for path, text in modules.items() if path != CONTEXT_PATH})
        context, context_entries = _inputs.build_pack({CONTEXT_PATH: modules[CONTEXT_PATH]})
        entries = [*code_entries, *context_entries, *(entry for entry in inputs if entry["path"] not in modules)]
        manifest = json.dumps(entries).encode()
        manifest_digest = _blobs.digest_of(manifest)
        # A claim costs a request and a commit. If the earlier job has been deleted, the hub answers `blob_missing`.
        if not self._is_open and manifest_digest in list(self._transport.link.manifests):
            return manifest_digest
        blobs = {_blobs.digest_of(contents): contents for contents in (code, context, manifest)} | dict(packs)

        def upload(digest: str) -> None:
            name = "modules.json" if blobs[digest] is manifest else "modules"
            _blobs.upload(self._transport, [blobs[digest]], name, digest)

        # Skip the blobs that this job already has: a second claim on them would never be used up.
        new = [digest for digest in blobs if digest not in self._places]
        if new:
            _blobs.in_parallel(upload, _blobs.claim(self._transport, new))
            self._places |= {digest: (digest, 0) for digest in new}
        return manifest_digest


class _Salted(NamedTuple):
    """A pickle whose bytes are all in one piece, which starts with a salt."""

    packed: Packed
    piece: Piece


def _salted(packed: Packed, salt: bytes) -> _Salted:
    """Copy the salt and all parts of a pickle into one file, and describe the pickle by its spans in that."""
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
        captions = _captions.of_scalar_calls(names, calls) if calls[0] else itertools.repeat(b"")
        pickles = [pickle.dumps(call, 5) + caption for call, caption in zip(calls, captions, strict=False)]
        start = len(file)
        index.extend(start + end for end in itertools.accumulate(map(len, pickles)))
        file.write(b"".join(pickles))


def _pieces(packs: Iterable[Packed]) -> list[Piece]:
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


def _pickle_items(items: Sequence[Item], parameter_names: Sequence[str], places: Places) -> list[_blobs.Contents]:
    """Return an index with the number of items and the offsets between them, followed by their pickles."""
    pickles = File()
    index = array.array("Q", [len(items), 0])
    for kind, run in itertools.groupby(items, type):
        if kind is not Packed:
            _write_scalars(run, parameter_names, pickles, index)
            continue
        for item in cast(Iterator[Packed], run):
            files = [(path, mode, _locate(parts, places)) for path, mode, parts in item.files]
            # An item is loaded for just one call, whose arrays can thus use its buffers.
            pickle.dump([_call(item, places, bytearray), files], pickles, 5)
            pickles.write(item.caption)
            index.append(len(pickles))
    return [index.tobytes(), pickles]


def _call(packed: Packed, places: Places, buffer_type: type = bytes) -> _remote.Call:
    return _envelope(packed, places, buffer_type), packed.snapshot.packed.digest if packed.snapshot else None


def _envelope(packed: Packed, places: Places, buffer_type: type = bytes) -> _remote.Envelope:
    return _locate(packed.stream, places), _locate(packed.buffers, places, buffer_type)


def _locate(parts: list[Part], places: Places, inline_type: type = bytes) -> list[_remote.Part]:
    """Replace each span by its place in a blob or, if its piece was not uploaded, by its bytes."""
    located: list[_remote.Part] = []
    for part in parts:
        if not isinstance(part, Span):
            located.append(part)
        elif part.piece.digest in places:
            blob, offset = places[part.piece.digest]
            located.append((blob, offset + part.start, part.end - part.start))
        else:
            located.append(inline_type(part.piece[part.start : part.end]))
    return located
