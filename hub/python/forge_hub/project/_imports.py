"""Finds the modules that code imports, and its string literals."""

from __future__ import annotations

import dis
import functools
import types
from typing import NamedTuple

_IMPORT_NAME = dis.opmap["IMPORT_NAME"]


class References(NamedTuple):
    """What some code refers to, including its nested functions."""

    #: The modules that the code may import. See `imported_by`.
    modules: frozenset[str] = frozenset()
    strings: frozenset[str] = frozenset()


@functools.lru_cache(maxsize=1024)
def references(code: types.CodeType) -> References:
    """Return the imports and the string literals of some code."""
    modules: set[str] = set()
    strings: set[str] = set()
    pending: list[object] = [code]
    while pending:
        constant = pending.pop()
        if isinstance(constant, str):
            strings.add(constant)
        elif isinstance(constant, (tuple, frozenset)):
            pending.extend(constant)
        elif isinstance(constant, types.CodeType):
            pending.extend(constant.co_consts)
            modules.update(imported_by(constant))
    return References(frozenset(modules), frozenset(strings))


def imported_by(code: types.CodeType) -> set[str]:
    """Return the modules that the statements of one function may import. A relative name starts with dots."""
    # Disassembling is slow, and few functions import anything.
    if _IMPORT_NAME not in code.co_code[::2]:
        return set()
    steps = [step for step in dis.get_instructions(code) if step.opname != "EXTENDED_ARG"]
    modules = set()
    for at, step in enumerate(steps):
        if step.opcode == _IMPORT_NAME:
            # An import's level and its list of names are loaded just before it.
            module = "." * steps[at - 2].argval + step.argval
            prefix = f"{module}." if step.argval else module
            modules.add(module)
            modules.update(prefix + name for name in steps[at - 1].argval or ())
    return modules
