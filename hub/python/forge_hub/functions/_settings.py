"""What a script has configured before it uses an executor.

The workers of a process pool get that by forking, or by running the script's top level again. Ours can do neither.
"""

from __future__ import annotations

import decimal
import sys
import warnings
from typing import Any


def describe() -> dict[str, Any]:
    """Return the settings for `_remote`, as JSON."""
    context = decimal.getcontext()
    numpy = sys.modules.get("numpy")
    return {
        "recursion": sys.getrecursionlimit(),
        "decimal": [context.prec, context.rounding],
        "numpy": {name: "raise" for name, mode in (numpy.geterr() if numpy else {}).items() if mode == "raise"},
        "warnings": [
            [action, getattr(text, "pattern", text) or "", kind.__name__, getattr(module, "pattern", module) or ""]
            for action, text, kind, module, _ in reversed(warnings.filters)
            if isinstance(kind, type) and kind.__module__ == "builtins"
        ],
    }
