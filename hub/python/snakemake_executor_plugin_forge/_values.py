"""Writes the values of jobs as Python source for `_spawned`. Unlike a pickle, that suits any version of Python."""

import datetime
import functools
import logging
import numbers
import os
import re
import sys
from collections.abc import Callable, Iterator
from pathlib import Path, PurePath
from types import CodeType, FunctionType, ModuleType
from typing import Any

from snakemake.io import is_flagged

from ._forge import warn
from ._layout import TOP, VOLUME

#: Minimum length of a variable's value that is treated as a secret. A shorter one would occur in file names by chance.
SECRET_LENGTH_MIN = 8
#: Maximum number of cells in an array or a table that is written into each job's program.
CELLS_MAX = 100_000


class _NotPortableError(Exception):
    """The agent has to compute a value itself."""


class _UnsupportedError(_NotPortableError):
    """The user's data has no literal, so the job may see another value than a local run would."""


def program(jobs: list[Any], has_conda: bool, relocate: Callable[[str], str]) -> str:
    """Return the program that runs these jobs. `relocate` rewrites the local paths in a text."""
    workflow = jobs[0].dag.workflow
    # The agent has its own temporary folder and source cache, and gets declared variables privately.
    private = [os.environ[name] for name in workflow.envvars if len(os.environ[name]) >= SECRET_LENGTH_MIN]
    local = ["<TBD>", str(workflow.sourcecache.cache_path.parent), *private]

    def text(value: str) -> str:
        if any(part in value for part in local) or is_flagged(value, "sourcecache_entry"):
            raise _NotPortableError
        parts = re.split(f"({TOP}|{VOLUME})", relocate(str(value)))
        return " + ".join(f"os.environ[{part.strip('@')!r}]" if part in (TOP, VOLUME) else repr(part) for part in parts)

    def source(value: Any, name: str) -> str:
        try:
            return _literal(value, text)
        except (_UnsupportedError, RecursionError):
            _warn_once(name)
            return "..."
        except _NotPortableError:
            return "..."

    def describe(job: Any) -> Iterator[str]:
        yield f"wildcards={dict(job.wildcards_dict)}"
        for part in ("input", "output", "log", "params"):
            values = getattr(job, part)
            sources = (source(value, f"a value in the `{part}:` of rule {job.name}") for value in values)
            yield f"{part}=([{', '.join(sources)}], {list(values._get_names())})"
        used = {name: source(value, f"the variable `{name}`") for name, value in _globals_used(job).items()}
        yield f"globals=dict({', '.join(f'{name}={value}' for name, value in used.items() if value != '...')})"

    entries = (f"{(job.name, *sorted(job.wildcards_dict.items()))}: dict({', '.join(describe(job))})" for job in jobs)
    return f"{Path(__file__).with_name('_spawned.py').read_text()}\nmain({{{', '.join(entries)}}}, {has_conda})\n"


@functools.cache
def _warn_once(name: str) -> None:
    warn(
        f"{name} cannot be sent, so agents compute it again, without your shell's variables and the files that are not "
        "sent; if it depends on those, convert it to numbers, strings, lists or dicts"
    )


def _literal(value: Any, text: Callable[[str], str]) -> str:
    kind = type(value)
    if isinstance(value, str):
        return text(value)
    if isinstance(value, PurePath):
        return f"pathlib.Path({text(str(value))})"
    if value is None or kind in (bool, int, float, range):
        return f"float('{value}')" if kind is float else repr(value)
    if isinstance(value, tuple) and hasattr(kind, "_fields"):
        return f"collections.namedtuple({kind.__name__!r}, {kind._fields})(*{_literal(list(value), text)})"
    if kind in (list, tuple, set, frozenset, dict):
        items = value.items() if kind is dict else value
        literals = [_literal(item, text) for item in items]
        # The order of a set differs between runs, and a restarted one has to recognise its program.
        return f"{kind.__name__}([{', '.join(sorted(literals) if kind in (set, frozenset) else literals)}])"
    if kind is datetime.date or (kind is datetime.datetime and value.tzinfo is None):
        return repr(value)
    package = kind.__module__.partition(".")[0]
    if callable(value) or isinstance(value, ModuleType | logging.Logger) or package.startswith("snakemake"):
        raise _NotPortableError
    # The `size` of a grouped table is a method.
    size = getattr(value, "size", 1) if package in ("numpy", "pandas") else None
    if isinstance(size, numbers.Integral) and size <= CELLS_MAX:
        write = _numpy_literal if package == "numpy" else _pandas_literal
        return f"__import__({package!r}).{write(value, lambda part: _literal(part, text))}"
    raise _UnsupportedError


def _numpy_literal(value: Any, literal: Callable[[Any], str]) -> str:
    """Return the expression that follows ``numpy.``."""
    numpy = sys.modules["numpy"]
    if isinstance(value, numpy.generic):
        return f"array({literal(value.item())}, {_dtype(value)!r})[()]"
    if type(value) is numpy.ndarray and (value.dtype.kind != "O" or all(map(numpy.isscalar, value.flat))):
        return f"array({literal(value.tolist())}, {_dtype(value)!r}).reshape({value.shape})"
    raise _UnsupportedError


def _pandas_literal(value: Any, literal: Callable[[Any], str]) -> str:
    """Return the expression that follows ``pandas.``."""
    match type(value).__name__:
        case "NAType":
            return "NA"
        case "MultiIndex":
            levels = [value.get_level_values(level) for level in range(value.nlevels)]
            return f"MultiIndex.from_arrays({literal(levels)})"
        case "Index" | "RangeIndex":
            return f"Index({literal(value.tolist())}, {_dtype(value)!r}, name={literal(value.name)})"
        case "Series":
            return f"Series(*{literal([value.tolist(), value.index, _dtype(value), value.name])})"
        case "DataFrame":
            # Labels may repeat, so the table is put together by position.
            columns = dict(enumerate(column.reset_index(drop=True) for _, column in value.items()))
            table = f"DataFrame({literal(columns)}, range({len(value)}))"
            return f"{table}.set_axis({literal(value.index)}).set_axis({literal(value.columns)}, axis=1)"
    raise _UnsupportedError


def _dtype(value: Any) -> str:
    """Return the name of an array's element type, if that name describes it completely."""
    name = "str" if value.dtype.kind == "U" else str(value.dtype)
    if not re.fullmatch(r"(u?int|float)(8|16|32|64)|bool(ean)?|str(ing)?|object", name.lower()):
        raise _UnsupportedError
    return name


def _globals_used(job: Any) -> dict[str, Any]:
    """Return the Snakefile's variables that a rule names, in its code, its format strings or its helper functions."""
    known = job.rule.run_func.__globals__
    used = {}
    pending = [job.rule.run_func.__code__]
    while pending:
        code = pending.pop()
        pending += [constant for constant in code.co_consts if isinstance(constant, CodeType)]
        for name in [*code.co_names, *re.findall(r"\{(\w+)", repr(code.co_consts))]:
            if name in known and name not in used and not name.startswith("__"):
                value = used[name] = known[name]
                pending += [value.__code__] if isinstance(value, FunctionType) and value.__globals__ is known else []
    return used
