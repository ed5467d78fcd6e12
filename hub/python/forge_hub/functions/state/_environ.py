"""Finds the environment variables that code reads, which a sandboxed worker does not inherit from the client."""

from __future__ import annotations

import os
import re
import types

from ...project._imports import references
from . import _code

#: The variables that describe a machine or a task, for which a worker has its own values.
_WORKERS_OWN = re.compile(
    r"_|HOME|HOSTNAME|LANG|LOGNAME|PWD|TMPDIR|USER|(LD_LIBRARY_|PYTHON)?PATH|CONDA_PREFIX|VIRTUAL_ENV"
    r"|CUDA_VISIBLE_DEVICES|FORGE_\w+|\w+_THREADS"
)


def read_by(code: types.CodeType) -> set[str]:
    """Return the environment variables that are set here, and that code which uses `os.environ` names."""
    names = _code.names_in(code)
    if {"environ", "getenv"}.isdisjoint(names.globals | names.attributes):
        return set()
    return {name for name in references(code).strings.intersection(os.environ) if not _WORKERS_OWN.fullmatch(name)}
