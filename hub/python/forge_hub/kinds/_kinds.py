"""Submits jobs of the built-in kinds. The hub validates their fields; this module aligns and uploads arrays."""

from __future__ import annotations

import dataclasses
import difflib
import os
import re
from collections.abc import Callable, Hashable, Mapping
from pathlib import Path
from typing import TYPE_CHECKING, Any, TypeVar, cast

from ..errors import InvalidRequestError, warn
from ..files import _blobs
from ..jobs import _options
from ..jobs._job import Job
from ..transport._transport import Transport
from . import _alignment, _arrays, _fields, _labels, _results
from ._alignment import Label
from ._metadata import UNSENT_LABEL, Item, Metadata, inventory

if TYPE_CHECKING:
    from typing_extensions import Self

T = TypeVar("T")

#: The most files that a `climate_pca` spec can list itself.
MEMBERS_MAX = 512
_FILE_FIELDS = {
    "monte_carlo": ("covariance", "column"),
    "blas": ("A", "B", "C"),
    "climate_pca": ("manifest", "lat", "area"),
    "cat_model": ("tracks", "exposure", "rates"),
    "ffmpeg": ("input",),
}
#: File fields that also accept lists, which then need no NumPy.
_INLINE_FIELDS = ("covariance", "rates")
#: The fields of `monte_carlo` that are not parameters of the model.
_SAMPLING_FIELDS = (
    "samples", "seed", "stream", "antithetic", "outputs", "hist", "quantiles", "exact_tail", "strict", "waive",
)  # fmt: skip
#: What is not uploaded: a blob, another job's output file, a file on a volume, or the latitudes of NetCDF files.
_REFERENCE = re.compile(r"blake3:[0-9a-f]{64}|j\d+:.+|volume:.+|from_file")


class BuiltinJob(Job[T]):
    """A job of a built-in kind."""

    def __init__(self, transport: Transport, status: Mapping[str, Any], label: Label | None = None) -> None:
        super().__init__(transport, status)
        #: Puts the labels of the caller's input on the result. Only the submitting process knows them.
        self._label = label

    def _read(self) -> T:
        result = _results.DECODERS[self.kind](self._core.transport, self._document(is_labelled=self._label is not None))
        if isinstance(result, _results.Estimate):
            # The document does not say what its samples are.
            request = self._core.status.get("request") or self._core.fetch_status()["request"]
            result = dataclasses.replace(result, model=request["spec"]["model"])
        return cast(T, self._label(result) if self._label else result)

    def _save(self, folder: Path, partial: bool) -> None:
        super()._save(folder, partial)
        self._document(is_labelled=False)

    def _document(self, *, is_labelled: bool) -> Any:
        """Return the result document, and issue the warnings that every way of getting the result shares."""
        document = _results.exact(super()._read())
        metadata = self._core.status.get("metadata") or {}
        for warning in (*(document.get("warnings") or ()), *metadata.get("warnings", ())):
            warn(f"job {self.id}: {warning}")
        unsent = self._core.status["labels"].get(UNSENT_LABEL)
        if unsent and not is_labelled:
            warn(f"job {self.id}: the stored result lacks metadata that only the submitting process has: {unsent}")
        return document

    def _retried(self, status: Mapping[str, Any]) -> Self:
        job: Self = super()._retried(status)
        job._label = self._label
        return job


def submit(
    transport: Transport, kind: str, fields: Mapping[str, Any], dim: Hashable = "time"
) -> tuple[dict[str, Any], Label | None]:
    """Submit the fields of a spec and `JobOptions`. Return the new job, and a function that labels its result."""
    spec = {name: value for name, value in fields.items() if name not in _options.JOB_OPTIONS and value is not None}
    spec = _arrays.decoded(spec, "spec")
    metadata = _metadata_of(kind, spec)
    body = _options.submission(kind, spec, {name: fields[name] for name in fields.keys() & _options.JOB_OPTIONS})
    spec = body["spec"]
    if "shard_cells" in spec:
        body["shard_cells"] = spec.pop("shard_cells")
    aligners: dict[str, Callable[[dict[str, Any]], Label | None]] = {
        "monte_carlo": _alignment.monte_carlo,
        "blas": _alignment.blas,
        "climate_pca": lambda spec: _alignment.climate_pca(spec, dim),
        "cat_model": _alignment.cat_model,
    }
    label = aligners[kind](spec) if kind in aligners else None
    if kind == "monte_carlo":
        spec = spec.get("params", {})
    for name in _FILE_FIELDS.get(kind, ()):
        if name in spec and not (name in _INLINE_FIELDS and isinstance(spec[name], (list, tuple))):
            spec[name] = _upload(transport, kind, name, spec[name], dim)
    if kind == "climate_pca" and "members" in spec:
        spec["members"] = [_upload_member(transport, member, spec, dim, metadata) for member in spec["members"]]
        if len(spec["members"]) > MEMBERS_MAX:
            spec["manifest"] = _blobs.upload(transport, ["\n".join(spec.pop("members")).encode()], "manifest.txt")
    _arrays.require_complete(body["spec"], "spec")
    if unsent := metadata.unsent():
        body["labels"] = {**body.get("labels", {}), UNSENT_LABEL: unsent}

    def finish(result: Any) -> Any:
        labelled = label(result) if label else result
        metadata.apply(labelled)
        return labelled

    return dict(transport.json("POST", "/v1/jobs", body=body)), finish


def _metadata_of(kind: str, spec: dict[str, Any]) -> Metadata:
    """Record what the arguments carry, before alignment turns some of them into lists."""
    arguments = dict(spec)
    for name in ("params", "vulnerability", "hist"):
        if isinstance(arguments.get(name), dict):
            arguments |= arguments.pop(name)
    if isinstance(arguments.get("vulnerabilities"), dict):
        for name, curve in arguments.pop("vulnerabilities").items():
            if isinstance(curve, dict):
                arguments |= {f"{name}_{key}": value for key, value in curve.items()}
    metadata = Metadata()
    for name, value in arguments.items():
        metadata.record(name, value, _alignment.result_axes(kind, spec, name))
        if name in ("covariance", "weights", "mean") and any(own is not None for own in _labels.of(value)):
            metadata.record_labels(name)

    # A product is valid in any units, only the ratios of areas count, and a bootstrap keeps the units of its column.
    exempt = {"A", "B", "C", "area", "column"}
    if kind == "climate_pca" and not any(_arrays.is_a(each, "pandas", "DataFrame") for each in spec.get("members", ())):
        exempt.add("members")  # The hub converts their units.
    if str(getattr(spec.get("lat"), "attrs", {}).get("units")).startswith("degree"):
        exempt.add("lat")
    metadata.warn_of_units(exempt)
    return metadata


def _upload_member(
    transport: Transport, member: Any, spec: Mapping[str, Any], dim: Hashable, metadata: Metadata
) -> str:
    if not _arrays.is_a(member, "xarray", "DataArray"):
        return _upload(transport, "climate_pca", "members", member, dim)
    field = _fields.portable(member, dim)
    if "netcdf" in spec.get("outputs", ["netcdf"]):
        is_renamed = field.name != member.name
        metadata.record_sent(
            "members", [item for item in inventory(field) if not (is_renamed and item == Item("name"))]
        )
    return _blobs.upload(transport, _fields.netcdf(field), f"{field.name or 'field'}.nc")


def _upload(transport: Transport, kind: str, name: str, value: Any, dim: Hashable) -> str:
    if isinstance(value, str) and _REFERENCE.fullmatch(value):
        return value
    if isinstance(value, (str, os.PathLike)):
        return _blobs.upload_file(transport, value)
    if name == "area" and _arrays.is_a(value, "xarray", "DataArray"):
        dims = [own for own in value.dims if own == dim or (isinstance(dim, tuple) and own in dim)]
        sample = value if dims else value.drop_vars(["time"], errors="ignore").expand_dims("time")
        # Scalar coordinates say which slice the areas were taken from, and need not match those of the field.
        sample = sample.drop_vars([key for key, coordinate in sample.coords.items() if not coordinate.dims])
        field = _fields.portable(sample, tuple(dims) or "time").rename("field")
        return _blobs.upload(transport, _fields.netcdf(field), "area.nc")
    if name in ("tracks", "exposure") and _arrays.is_a(value, "pandas", "DataFrame"):
        return _blobs.upload(transport, _arrays.csv(value), f"{name}.csv")
    if kind == "ffmpeg" or name in ("tracks", "exposure", "manifest"):
        expected = "a path or a DataFrame" if kind == "cat_model" else "a path"
        raise TypeError(f"`{name}` must be {expected}, not {type(value).__name__}")
    return _blobs.upload(transport, _arrays.npy(value, name), f"{name}.npy")


def monte_carlo(transport: Transport, model: str, fields: Mapping[str, Any]) -> BuiltinJob[_results.Estimate]:
    """See `Kinds.monte_carlo`."""
    own = {*_SAMPLING_FIELDS, *_options.JOB_OPTIONS, "shard_cells"}
    # The hub can correct a misspelling such as `sample` only if it is not taken for a parameter of the model.
    own |= {name for name in fields if difflib.get_close_matches(name, _SAMPLING_FIELDS, cutoff=0.85)}
    spec = {name: value for name, value in fields.items() if name in own}
    params = {name: value for name, value in fields.items() if name not in own}
    if spec.get("hist") is not None and not isinstance(spec["hist"], Mapping):
        spec["hist"] = {"edges": spec["hist"]}
    if isinstance(spec.get("quantiles"), float):
        spec["quantiles"] = [spec["quantiles"]]
    return BuiltinJob(transport, *submit(transport, "monte_carlo", {"model": model, "params": params or None, **spec}))


def matmul(transport: Transport, a: Any, b: Any, fields: Mapping[str, Any]) -> BuiltinJob[Any]:
    """Submit the `blas` product that fits the dimensions of the operands."""
    import numpy

    a, b = _labels.table(a), _labels.table(b)
    ranks = tuple(
        2 if isinstance(each, (str, os.PathLike)) else len(_labels.of(each)) or numpy.ndim(each) for each in (a, b)
    )
    operations: dict[tuple[int, ...], str] = {(2, 2): "gemm", (2, 1): "gemv", (3, 3): "gemm_batched"}
    if ranks not in operations:
        fix = "multiply a matrix by a matrix or a vector, or two stacks of matrices"
        raise InvalidRequestError(f"cannot multiply a {ranks[0]}-D by a {ranks[1]}-D array", "invalid_request", [fix])
    left = getattr(a, "shape", None)
    right = getattr(b, "shape", None)
    is_transposed = fields.get("transA") or fields.get("transB")
    if left and right and not is_transposed and left[-1] != right[-2:][0]:
        # Check the shapes here, because the hub would reject them only after the upload.
        detail = f"cannot multiply the shapes {left} and {right}: the inner dimensions differ"
        raise InvalidRequestError(detail, "invalid_request")
    return BuiltinJob(transport, *submit(transport, "blas", {"op": operations[ranks], "A": a, "B": b, **fields}))


def climate_pca(transport: Transport, data: Any, dim: Hashable, fields: Mapping[str, Any]) -> BuiltinJob[Any]:
    """See `Kinds.climate_pca`."""
    members = _alignment.members_of(data)
    dim = _fields.with_member_dim(members, tuple(dim) if isinstance(dim, list) else dim)
    first = members[0] if members else None
    is_plain = not _arrays.is_a(first, "xarray", "DataArray") and not isinstance(first, (str, os.PathLike))
    defaults = {"outputs": ["eigenvalues", "eofs", "pcs"]} if is_plain else {}
    return BuiltinJob(transport, *submit(transport, "climate_pca", {**defaults, "members": members, **fields}, dim))
