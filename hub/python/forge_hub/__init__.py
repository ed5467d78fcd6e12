"""Run Python functions, programs and numerical jobs on this machine or on a cluster.

>>> import forge_hub
>>> with forge_hub.local() as hub:  # or forge_hub.Client()
...     hub.map(abs, [-1, -2])
[1, 2]
"""

import importlib

from .executors import _joblib_hook
from .functions.state import _observer

# Type checkers recognise this name, so the slow import of `typing` is not needed.
TYPE_CHECKING = False
if TYPE_CHECKING:
    from ._public import *  # noqa: F403
    from ._public import __all__ as __all__
else:

    def __getattr__(name: str) -> object:
        """Load the package at the first use of one of its names, so that a mere import costs almost nothing."""
        if name == "errors":
            return importlib.import_module(".errors", __name__)
        # Tools probe every module for special names, and `from . import _x` asks here before it loads a submodule.
        if name == "__all__" or not name.startswith("_"):
            public = importlib.import_module("._public", __name__)
            globals().update({each: getattr(public, each) for each in public.__all__}, __all__=public.__all__)
            if name in globals():
                return globals()[name]
        raise AttributeError(f"module {__name__!r} has no attribute {name!r}")

    def __dir__() -> list[str]:
        return sorted({*__getattr__("__all__"), *globals()})


def _joblib_backend(*arguments: object, **options: object) -> object:
    return importlib.import_module("._client", __name__).joblib_backend(*arguments, **options)


_observer.observe()
_joblib_hook.install(_joblib_backend)
