"""Finds and runs the `forge` program, which is installed with this package."""

from __future__ import annotations

import contextlib
import json
import os
import shutil
import subprocess
import sys
import sysconfig
import tempfile
import warnings
from collections.abc import Sequence
from pathlib import Path
from typing import Any

from .. import errors
from . import _waiting
from ._context import VARIABLES
from ._transport import Transport

#: The HTTP status that corresponds to each exit code of the program.
_STATUS_BY_EXIT_CODE = {2: 400, 5: 404, 6: 403, 7: 409, 8: 503}
#: The options whose keyword argument has another name.
_KEYWORDS = {"input": "inputs", "output": "outputs", "label": "labels", "region": "regions"}
#: With these variables, the program waits for the hub from its first request.
WAIT_FOR_HUB = {"FORGE_WAIT_FOR_HUB": "1"}
#: How many sets of requirements a client remembers the pins for.
RESOLUTIONS_MAX = 64
#: How often the stderr of a running program is read.
POLL_SECONDS = 0.2


def find() -> str:
    """Return the path of the program: $FORGE, or else the one next to the interpreter, or else that on the PATH."""
    if given := os.environ.get("FORGE"):
        if found := shutil.which(given):
            return os.path.abspath(found)
        raise errors.ForgeError(f"FORGE is set to `{given}`, which is not an executable file")
    scripts = [sysconfig.get_path("scripts"), sysconfig.get_path("scripts", sysconfig.get_preferred_scheme("user"))]
    if found := shutil.which("forge", path=os.pathsep.join([*scripts, *os.get_exec_path()])):
        return os.path.abspath(found)
    fix = "install the forge-hub wheel for this platform, or set FORGE to the path of the `forge` program"
    if sys.platform != "linux":
        fix = "`forge` runs only on Linux; connect with `forge_hub.Client()`, and start programs from a function"
    raise errors.ForgeError(
        "`local`, `run`, `reproduce`, `image` and `conda` need the `forge` program, which was not found", fixes=[fix]
    )


def environment(config: str) -> dict[str, str]:
    """Return an environment in which the program neither uses nor changes the user's contexts."""
    return {name: value for name, value in os.environ.items() if name not in VARIABLES} | {"FORGE_CONFIG_DIR": config}


def run(transport: Transport, arguments: Sequence[str]) -> str:
    """Run a command against the client's cluster with ``-o json``, and return its stdout.

    Its error is raised, and its warnings are passed on.
    """
    transport.check_open()
    context = transport.context
    urls = ",".join(dict.fromkeys((transport.link.url, *transport.link.urls)))
    # Other users can read a process's arguments, but not its environment.
    access = {"FORGE_URL": urls, "FORGE_KEY": context.key or "", "FORGE_CA": context.ca or ""}
    # uv is next to this interpreter, whose environment may not have been activated.
    access["PATH"] = os.pathsep.join([*os.get_exec_path(), os.path.dirname(sys.executable)])
    if transport.waits_for_hub:
        access |= WAIT_FOR_HUB
    process = _supervise(transport, [find(), *arguments], access)
    problem = {"detail": process.stderr.strip() or f"`forge` exited with code {process.returncode}"}
    for document in map(diagnostic, process.stderr.split("\n")):
        if "code" in document:
            problem = _with_keywords(document)
        elif document.get("notice") == "warning" and process.returncode == 0:
            warnings.warn(_with_keywords(document)["detail"], errors.ForgeWarning, stacklevel=4)
    if process.returncode != 0:
        raise errors.from_problem(_STATUS_BY_EXIT_CODE.get(process.returncode, 500), problem)
    return process.stdout


def diagnostic(line: str) -> dict[str, Any]:
    """Return the notice or the problem in a line of stderr. It is empty for text, such as that of a solver."""
    try:
        document = json.loads(line)
    except ValueError:
        return {}
    return document if isinstance(document, dict) else {}


def _supervise(transport: Transport, command: list[str], access: dict[str, str]) -> subprocess.CompletedProcess[str]:
    """Run the program and report its outages as they begin. It is killed if the client closes or its hub stops."""
    with contextlib.ExitStack() as stack:
        config = stack.enter_context(tempfile.TemporaryDirectory(prefix="forge-"))
        log = Path(config, "stderr")
        process = subprocess.Popen(
            command,
            env=environment(config) | access,
            stdin=subprocess.DEVNULL,
            stdout=subprocess.PIPE,
            stderr=stack.enter_context(log.open("wb")),
            encoding="utf-8",
            errors="replace",
        )
        stack.enter_context(process)
        stack.callback(process.kill)
        stdout = None
        seen_count = 0
        while stdout is None:
            transport.check_open()
            with contextlib.suppress(subprocess.TimeoutExpired):
                stdout, _ = process.communicate(timeout=POLL_SECONDS)
            stderr = log.read_text(encoding="utf-8", errors="replace")
            complete_lines = stderr.split("\n")[:-1]
            for document in map(diagnostic, complete_lines[seen_count:]):
                if document.get("notice") == "waiting":
                    _waiting.report(document["detail"])
            seen_count = len(complete_lines)
        return subprocess.CompletedProcess(command, process.returncode, stdout, stderr)


def resolve(transport: Transport, option: str, given: list[str] | dict[str, Any], python: str) -> Any:
    """Upload an image or conda packages for functions of this Python version, and return their record."""
    if isinstance(given, dict):
        return given
    text = b""
    if len(given) == 1 and given[0].endswith((".json", ".txt", ".lock")):
        with open(given[0], "rb") as file:
            text = file.read()
    if text.startswith(b"{"):  # This works where the program does not.
        return json.loads(text)
    flags = [f"--{option}={part}" for part in given]
    if option == "conda" and b"@EXPLICIT" not in text:
        flags.append(f"--conda=python={python}")
    return json.loads(run(transport, ["software", "resolve", "-o", "json", *flags]))


def resolve_packages(transport: Transport, requirements: Sequence[str], python: str) -> dict[str, Any]:
    """Pin requirements and their dependencies, upload a wheel of each that has none, and return a spec's fields."""
    known = transport.link.packages
    flags = tuple(f"--packages={text}" for text in (*requirements, f"python=={python}"))
    if not (resolved := known.get(flags)):
        resolved = dict(json.loads(run(transport, ["software", "resolve", "-o", "json", *flags])))
        if len(known) >= RESOLUTIONS_MAX:
            known.clear()
        known[flags] = resolved
    return resolved


def _with_keywords(document: dict[str, Any]) -> dict[str, Any]:
    """Return a notice or a problem with keyword arguments in place of the options that it lists."""

    def translate(text: str) -> str:
        for quotation, option in document.get("options", {}).items():
            keyword = _KEYWORDS.get(option["name"], option["name"].replace("-", "_"))
            value = repr(option["value"]) if option["value"] else ""
            text = text.replace(quotation, f"`{keyword}={value}`")
        return text

    steps = [step | {"change": translate(step["change"])} for step in document.get("suggestions", ())]
    return document | {"detail": translate(document["detail"]), "suggestions": steps}
