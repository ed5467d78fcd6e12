"""Guesses from a failed task's error what it lacked that its user has. The CLI does the same in `lacks.rs`."""

from __future__ import annotations

import os
import re
from collections.abc import Iterator, Mapping
from typing import Any

_NO_NETWORK = re.compile("name resolution|service not known|resolve host|network is unreachable|urlopen error", re.I)
_NO_FILE = re.compile("no such file|not exist|cannot open|can't open|not among the task's inputs", re.I)
_NO_VARIABLE = re.compile("keyerror|unbound variable|not set|environment variable", re.I)
_NO_MODULE = re.compile(r"No module named '?(\w+)")


def of_task(error: str, status: Mapping[str, Any]) -> Iterator[str]:
    """Yield the hints about the network and variables, for a call or a command of the job with this status."""
    spec = (status.get("request") or {}).get("spec", {})
    if _NO_NETWORK.search(error) and not spec.get("network"):
        yield "tasks have no network unless you use `hub.options(network=True)`"
    complaints = " ".join(filter(_NO_VARIABLE.search, error.splitlines()))
    for name in re.findall(r"\w+", complaints):
        if name in os.environ and name not in spec.get("env", ()):
            yield f"`{name}` is set here, but tasks get it only with `hub.options(env=...)`"
            return


def of_command(error: str, status: Mapping[str, Any]) -> Iterator[str]:
    """Yield the hints for a command, which unlike a call brings no modules or packages by itself."""
    yield from of_task(error, status)
    module = _NO_MODULE.search(error)
    if module and not (os.path.isfile(f"{module[1]}.py") or os.path.isdir(module[1])):
        yield f"add the package that provides `{module[1]}` to `hub.options(packages=...)`"
    elif module or _NO_FILE.search(error):
        yield 'send the files that tasks read with `inputs=...`, or your folder with `hub.options(workdir=".")`'
