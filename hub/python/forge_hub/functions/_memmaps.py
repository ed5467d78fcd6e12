"""Pickles writable memory maps, so that what a call writes either reaches the file or raises an error."""

from __future__ import annotations

import mmap
import os
import sys
from typing import Any

from . import _remote


def _writable_memmap_of(value: Any) -> Any:
    """Return the writable `numpy.memmap` that an array is a view of, or None if there is none."""
    if type(value).__module__ != "numpy":
        return None
    numpy = sys.modules["numpy"]
    if type(value) not in (numpy.ndarray, numpy.memmap):
        return None
    # Follow the chain of views to the array that wraps the `mmap` itself.
    while (base := getattr(value, "base", None)) is not None:
        if isinstance(base, mmap.mmap):
            return value if getattr(value, "mode", None) in ("r+", "w+") else None
        value = base
    return None


def share(value: Any) -> Any:
    """Reduce a view of a writable memory map to its place in the file. joblib's own reducer scrambles some views."""
    mapping = _writable_memmap_of(value)
    if mapping is None or mapping.filename is None or not (value.size and value.flags.writeable):
        return None
    offset = mapping.offset + value.ctypes.data - mapping.ctypes.data
    return _remote.mapped_array, (os.fspath(mapping.filename), value.shape, value.dtype, offset, value.strides)


def reduce_to_read_only_copy(value: Any) -> Any:
    """Reduce a view of a writable memory map to a read-only copy."""
    if _writable_memmap_of(value) is None:
        return None
    numpy = sys.modules["numpy"]
    return numpy.asarray, (numpy.array(value),), False, None, None, numpy.ndarray.setflags
