"""Converts NumPy, pandas and xarray objects to the files of the built-in kinds.

These libraries are optional, so they are imported only once a caller has passed, or asked for, one of their objects.
"""

from __future__ import annotations

import io
import math
import re
import sys
from collections.abc import Container, Hashable, Mapping
from typing import Any

from ..errors import InvalidRequestError
from ..files._blobs import Buffer

#: The attributes of a DataArray that was opened with ``mask_and_scale=False``.
_PACKING = ("_FillValue", "missing_value", "scale_factor", "add_offset", "_Unsigned")


def is_a(value: object, module: str, *classes: str) -> bool:
    """Return whether a value is an instance of a library's class, without importing the library."""
    library = sys.modules.get(module)
    return library is not None and isinstance(value, tuple(getattr(library, name) for name in classes))


def is_labelled(value: object) -> bool:
    """Return whether a value is a Series, a DataFrame or a DataArray."""
    return is_a(value, "pandas", "Series", "DataFrame") or is_a(value, "xarray", "DataArray")


def unused_name(name: Any, taken: Container[Any]) -> Any:
    """Return a name with as many underscores appended as it takes to be new, as the hub does."""
    while name in taken:
        name = f"{name}_"
    return name


def decoded(value: Any, field: str) -> Any:
    """Return an argument with its packing applied and with NaN for masked values, also inside lists and dicts."""
    if is_a(value, "xarray", "Dataset"):
        example = f"data[{next(iter(value.data_vars), 'sst')!r}]"
        is_table = field in ("tracks", "exposure")
        fix = "convert it with to_dataframe()" if is_table else f"select one variable, as in {example}"
        raise TypeError(f"`{field}` cannot be a Dataset; {fix}")
    if is_a(value, "xarray", "DataArray") and value.attrs.keys() & _PACKING:
        xarray = sys.modules["xarray"]
        packed = xarray.Dataset({"values": value.variable})
        unpacked = xarray.decode_cf(packed, decode_times=False, decode_timedelta=False)["values"]
        return xarray.DataArray(unpacked.values, value.coords, value.dims, value.name, unpacked.attrs)
    if is_a(value, "numpy.ma", "MaskedArray") and value.dtype.kind in "fiub":
        numpy = sys.modules["numpy"]
        return numpy.where(value.mask, numpy.nan, value.data) if value.mask.any() else value.data
    if isinstance(value, dict):
        return {key: decoded(item, str(key)) for key, item in value.items()}
    if isinstance(value, (list, tuple)):
        return [item if isinstance(item, (int, float)) else decoded(item, field) for item in value]
    return value


def require_complete(value: Any, field: str) -> None:
    """Raise `InvalidRequestError` if a part of the spec has a missing value, which only a file can hold."""
    if hasattr(value, "tolist"):
        value = value.tolist()
    if isinstance(value, dict):
        for key, item in value.items():
            require_complete(item, str(key))
    elif isinstance(value, (list, tuple)):
        for item in value:
            require_complete(item, field)
    elif (isinstance(value, float) and math.isnan(value)) or type(value).__name__ == "NAType":
        raise InvalidRequestError(f"`{field}` has a missing or masked value", "invalid_request", ["fill or remove it"])


def npy(value: Any, field: str) -> list[Buffer]:
    """Return the parts of a `.npy` file. A contiguous array is not copied."""
    import numpy

    if isinstance(value, Mapping):
        value = list(value.values())
    array = numpy.asarray(value, order="C")
    if array.dtype == object and is_a(value, "pandas", "DataFrame") and all(t.kind in "fiub" for t in value.dtypes):
        # The columns are nullable, or some are Boolean, as those of `get_dummies` are.
        array = numpy.asarray(value.astype("f8"), order="C")
    if array.dtype.kind not in "fiub":
        detail = f"`{field}` must be an array of real numbers, but this {type(value).__name__} has dtype {array.dtype}"
        raise InvalidRequestError(detail, "invalid_request", ["convert it to a dense array of floats"])
    header = io.BytesIO()
    numpy.lib.format.write_array_header_1_0(header, numpy.lib.format.header_data_from_array_1_0(array))
    return [header.getvalue(), array.reshape(-1).view(numpy.uint8).data]


def normalized(name: Hashable) -> str:
    """Return a column's name as the hub compares it."""
    return "_".join(re.findall(r"[^\W_]+", str(name))).lower()


def flat(frame: Any) -> Any:
    """Return a DataFrame with the named levels of its index as columns, unless it has such columns already."""
    levels = [name for name in frame.index.names if name is not None and name not in frame.columns]
    return frame.reset_index(levels) if levels else frame


def csv(frame: Any) -> list[Buffer]:
    """Return a DataFrame as a CSV file, with the levels of its index that have a name, and with times in UTC."""
    from . import _csv

    frame = flat(frame).copy(deep=False)
    for at, dtype in enumerate(frame.dtypes):
        if getattr(dtype, "tz", None):
            frame.isetitem(at, frame.iloc[:, at].dt.tz_convert(None))
    return [_csv.write(frame)]


def level_coordinates(index: Any, dim: Hashable) -> dict[Hashable, Any]:
    """Return a pandas index as xarray coordinates along `dim`: its labels, and each level that has a name."""
    import pandas

    index = index if isinstance(index, pandas.Index) else pandas.Index(index)
    levels = {name: (dim, index.get_level_values(at)) for at, name in enumerate(index.names) if name is not None}
    return levels | {dim: (dim, index.to_flat_index().rename(dim))}
