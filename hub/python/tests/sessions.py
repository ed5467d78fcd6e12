"""Client processes that run cells in their `__main__`, as a notebook does.

They are forked from a server that has imported the package and has no threads, so that each starts in milliseconds.
"""

from __future__ import annotations

import contextlib
import multiprocessing
import os
import sys
import textwrap
import traceback
import types
import warnings
from collections.abc import Iterator
from multiprocessing.connection import Connection
from pathlib import Path
from typing import Any

import forge_hub

_context = multiprocessing.get_context("forkserver")
_context.set_forkserver_preload(["forge_hub"])


class Session:
    """A client process in `folder`. Its cells can use `hub`, an executor `pool`, `write`, `check` and `warned`."""

    def __init__(self, hub: forge_hub.LocalClient, folder: Path) -> None:
        self._pipe, theirs = _context.Pipe()
        self._process = _context.Process(target=_serve, args=(theirs, hub.url, hub.key, hub._host, str(folder)))
        with _without_main():
            self._process.start()
        theirs.close()

    def run(self, cell: str) -> None:
        self._pipe.send(textwrap.dedent(cell))
        failure = self._pipe.recv()
        assert failure is None, failure

    def close(self) -> None:
        self._pipe.close()
        self._process.join()


@contextlib.contextmanager
def _without_main() -> Iterator[None]:
    """Keep `multiprocessing` from importing pytest in each new process."""
    main = sys.modules["__main__"]
    sys.modules["__main__"] = types.ModuleType("__main__")
    try:
        yield
    finally:
        sys.modules["__main__"] = main


def _outcome(function: Any, *args: Any) -> str:
    try:
        return repr(function(*args))
    except (NameError, AttributeError, LookupError, TypeError) as error:
        return type(error).__name__


def _serve(pipe: Connection, url: str, key: str, host: Any, folder: str) -> None:
    os.chdir(folder)
    sys.path.insert(0, folder)
    # Python would take cached bytecode for current after an edit within the same second.
    sys.dont_write_bytecode = True
    main = sys.modules["__main__"] = types.ModuleType("__main__")
    hub = forge_hub.Client(url, key)
    hub._pins_packages = False
    hub._host = host
    pool = hub.executor(1)
    started = []

    def start(function: Any, argument: Any = 0) -> None:
        """Call a function directly, and start it in all three ways."""
        ways = (hub.map_async(function, [argument]), hub.submit(function, argument), pool.submit(function, argument))
        started.append((_outcome(function, argument), *ways))

    def finish() -> None:
        while started:
            expected, mapped, job, future = started.pop()
            got = [_outcome(lambda each: each.result()[0], mapped), _outcome(job.result), _outcome(future.result)]
            assert got == [expected] * 3, f"a direct call gave {expected}; map, submit and an executor gave {got}"

    def check(function: Any, argument: Any = 0) -> None:
        function(argument)
        start(function, argument)
        finish()

    def write(path: str, text: str) -> None:
        Path(path).parent.mkdir(exist_ok=True)
        Path(path).write_text(textwrap.dedent(text))
        sys.path_importer_cache.pop(folder, None)

    with hub, pool, warnings.catch_warnings(record=True) as warned, contextlib.suppress(EOFError):
        # As built-ins, they are not among the variables of the script.
        tools = {"start": start, "finish": finish, "check": check, "write": write, "warned": warned}
        vars(sys.modules["builtins"]).update(tools)
        vars(main).update(hub=hub, pool=pool)
        while cell := pipe.recv():
            try:
                exec(compile(cell, "<cell>", "exec", dont_inherit=True), vars(main))
                pipe.send(None)
            except Exception:
                pipe.send(traceback.format_exc())
