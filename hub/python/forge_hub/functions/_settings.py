"""What a script has configured before it uses an executor.

The workers of a process pool get that by forking, or by running the script's top level again. Ours can do neither.
"""

from __future__ import annotations

import ast
import contextlib
import decimal
import functools
import logging
import os
import sys
import warnings
from collections import Counter
from pathlib import Path
from typing import Any

from ..project._environment import is_local

CONSTANT_CHARACTERS_MAX = 1 << 16


def describe() -> dict[str, Any]:
    """Return the settings for `_remote`, as JSON."""
    context, numpy, root = decimal.getcontext(), sys.modules.get("numpy"), logging.getLogger()
    return {
        "recursion": sys.getrecursionlimit(),
        "decimal": [context.prec, context.rounding],
        "numpy": {name: "raise" for name, mode in (numpy.geterr() if numpy else {}).items() if mode == "raise"},
        "logging": root.level if root.handlers else None,
        "warnings": [
            [action, getattr(text, "pattern", text) or "", kind.__name__, getattr(module, "pattern", module) or ""]
            for action, text, kind, module, _ in reversed(warnings.filters)
            if isinstance(kind, type) and kind.__module__ == "builtins"
        ],
        "constants": _changed_constants(),
    }


def _changed_constants() -> list[tuple[str, str, str]]:
    """Return the module, the name and the new literal of each constant that was set, like ``config.SCALE = 10``."""
    changed = []
    for name, module in list(sys.modules.items()):
        variables = vars(module) if type(module) is type(sys) else {}
        path = str(variables.get("__file__"))
        if name.startswith(("__", "forge_hub.")) or not (path.endswith(".py") and is_local(path)):
            continue
        with contextlib.suppress(OSError, SyntaxError):
            for constant, original in _constants(path, os.stat(path).st_mtime_ns).items():
                with contextlib.suppress(Exception):
                    if (text := repr(variables[constant])) != original and len(text) <= CONSTANT_CHARACTERS_MAX:
                        changed += [(name, constant, text)] * (
                            type(ast.literal_eval(text)) is type(variables[constant])
                        )
    return changed


@functools.lru_cache(maxsize=4096)
def _constants(path: str, version: int) -> dict[str, str]:
    """Return the public globals to which a module assigns only once, and a literal."""
    tree, found = ast.parse(Path(path).read_bytes()), {}
    stores = Counter(node.id for node in ast.walk(tree) if isinstance(node, ast.Name) and type(node.ctx) is ast.Store)
    for statement in tree.body:
        match statement:
            case ast.Assign([ast.Name(name)], value) | ast.AnnAssign(ast.Name(name), _, ast.expr() as value):
                if stores[name] == 1 and not name.startswith("_"):
                    with contextlib.suppress(ValueError, TypeError):
                        found[name] = repr(ast.literal_eval(value))
    return found
