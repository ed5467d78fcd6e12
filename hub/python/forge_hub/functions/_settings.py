"""What a script has configured in libraries before it makes its calls.

The workers of a process pool get that by forking, or by running the script's top level again. Ours can do neither.
"""

from __future__ import annotations

import decimal
import sys
import warnings
from typing import Any

#: Settings that do not affect values, and thus are no reason to replace warm workers.
_IGNORED = ("display", "print_changed_only", "skip_parameter_validation", "mode.chained_assignment")
_PANDAS_GROUPS = ("compute", "future", "mode")


def describe(is_executor: bool) -> dict[str, Any]:
    """Return the settings for `_remote`, as JSON. Only calls with equal settings share workers."""
    context = decimal.getcontext()
    numpy = sys.modules.get("numpy")
    settings: dict[str, Any] = {
        "decimal": [context.prec, context.rounding],
        "numpy": {name: "raise" for name, mode in (numpy.geterr() if numpy else {}).items() if mode == "raise"},
        "pandas": _pandas_options(),
        "sklearn": _sklearn_config(),
    }
    # Only executors pass these on. Any import can change them, which would keep other jobs from sharing workers.
    if is_executor:
        settings["recursion"] = sys.getrecursionlimit()
        # Each entry has the arguments of `warnings.filterwarnings`, which prepends, hence the reverse order.
        settings["warnings"] = [
            [action, getattr(text, "pattern", text) or "", kind.__name__, getattr(module, "pattern", module) or ""]
            for action, text, kind, module, _ in reversed(warnings.filters)
            if isinstance(kind, type) and kind.__module__ == "builtins"
        ]
    return settings


def _pandas_options() -> dict[str, Any]:
    pandas: Any = sys.modules.get("pandas")
    if not hasattr(pandas, "options"):
        return {}
    values = {}
    with warnings.catch_warnings():
        # Reading a deprecated option warns.
        warnings.simplefilter("ignore")
        for group in sorted(set(dir(pandas.options)).intersection(_PANDAS_GROUPS)):
            for name in dir(getattr(pandas.options, group)):
                values[f"{group}.{name}"] = pandas.get_option(f"{group}.{name}")
    return _without_ignored(values)


def _sklearn_config() -> dict[str, Any]:
    sklearn: Any = sys.modules.get("sklearn")
    return _without_ignored(sklearn.get_config()) if hasattr(sklearn, "get_config") else {}


def _without_ignored(values: dict[str, Any]) -> dict[str, Any]:
    relevant = {}
    for name, value in values.items():
        if name not in _IGNORED:
            # JSON has no NumPy scalars.
            relevant[name] = value.item() if hasattr(value, "item") else value
    return relevant
