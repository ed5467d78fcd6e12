"""Finds the modules that code imports."""

from __future__ import annotations

import dis
import functools
import types

_IMPORT_NAME = dis.opmap["IMPORT_NAME"]


@functools.lru_cache(maxsize=1024)
def imports_within(code: types.CodeType) -> frozenset[str]:
    """Return the modules that some code or its nested functions may import. See `imported_by`."""
    modules = imported_by(code)
    for constant in code.co_consts:
        if isinstance(constant, types.CodeType):
            modules |= imports_within(constant)
    return frozenset(modules)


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
