"""Writes the values of jobs as Python source for `_spawned`. Unlike a pickle, that suits any version of Python."""

import os
import re
from collections.abc import Callable, Iterator
from pathlib import Path, PurePath
from types import CodeType, FunctionType
from typing import Any

from snakemake.io import is_flagged

from ._layout import TOP, VOLUME

#: Minimum length of a variable's value that is treated as a secret. A shorter one would occur in file names by chance.
SECRET_LENGTH_MIN = 8


class _NotPortableError(Exception):
    pass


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

    def source(value: Any) -> str:
        try:
            return _literal(value, text)
        except (_NotPortableError, RecursionError):
            return "..."

    def describe(job: Any) -> Iterator[str]:
        for part in ("input", "output", "log", "params"):
            values = getattr(job, part)
            yield f"{part}=([{', '.join(map(source, values))}], {list(values._get_names())})"
        used = {name: source(value) for name, value in _globals_used(job).items()}
        yield f"globals=dict({', '.join(f'{name}={value}' for name, value in used.items() if value != '...')})"

    entries = (f"{(job.name, *sorted(job.wildcards_dict.items()))}: dict({', '.join(describe(job))})" for job in jobs)
    return f"{Path(__file__).with_name('_spawned.py').read_text()}\nmain({{{', '.join(entries)}}}, {has_conda})\n"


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
    raise _NotPortableError


def _globals_used(job: Any) -> dict[str, Any]:
    """Return the Snakefile's variables that a rule names, in its code, its format strings or its helper functions."""
    known, used = job.rule.run_func.__globals__, {}
    pending = [job.rule.run_func.__code__]
    while pending:
        code = pending.pop()
        pending += [constant for constant in code.co_consts if isinstance(constant, CodeType)]
        for name in [*code.co_names, *re.findall(r"\{(\w+)", repr(code.co_consts))]:
            if name in known and name not in used and not name.startswith("__"):
                value = used[name] = known[name]
                pending += [value.__code__] if isinstance(value, FunctionType) and value.__globals__ is known else []
    return used
