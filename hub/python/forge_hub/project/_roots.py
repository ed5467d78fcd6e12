"""Finds the root folder of a project, and the dependencies that it declares."""

from __future__ import annotations

import functools
import os
import re
import sys
import tempfile
from pathlib import Path
from typing import Any

from ..errors import InvalidRequestError
from ._disk import Watch
from ._distributions import DEVELOPMENT_EXTRA, installed, name_of
from ._origins import is_local

if sys.version_info >= (3, 11):
    import tomllib
else:
    import tomli as tomllib

#: The files that mark a root, strongest first. Folders such as `docs` often have requirements of their own.
_MARKERS = (("pyproject.toml", "setup.py", ".git"), ("requirements.txt",))
_INCLUDE = re.compile(r"(?:-r|--requirement)[ =]*(.+)")


def _main_file() -> str | None:
    variables = vars(sys.modules["__main__"])
    # Python deletes `__file__` at the end of a script, when an executor may still have calls to send.
    path = variables.get("__file__") or getattr(variables.get("__loader__"), "path", None)
    return path if isinstance(path, str) and not path.startswith("<") else None


def script() -> str | None:
    """Return the path of the user's script. A notebook has none, nor has an installed program such as pytest."""
    path = _main_file()
    if not (path and path.endswith(".py") and is_local(path)):
        return None
    return os.path.abspath(path)


def main_root() -> str | None:
    """Return the root of the project that the script or the notebook belongs to."""
    if path := script():
        return root_of(os.path.dirname(path))
    return None if _main_file() else _marked_root(os.getcwd())


def main_prefixes() -> tuple[str, ...]:
    """Return how the absolute paths within `main_root` begin."""
    return _main_prefixes(_main_file() or os.getcwd())


@functools.lru_cache(maxsize=16)
def _main_prefixes(_location: str) -> tuple[str, ...]:
    root = main_root()
    return tuple(spelling + os.sep for spelling in spellings(root)) if root else ()


def in_main_project(path: str) -> str | None:
    """Return an absolute path relative to `main_root`, or None if it lies elsewhere."""
    for prefix in main_prefixes():
        if path.startswith(prefix) or path == prefix[:-1]:
            return path[len(prefix) :]
    return None


def root_of(folder: str) -> str | None:
    """Return the root of the project that has code in `folder`, or None if that code stands alone."""
    if root := _marked_root(folder):
        return root
    path = script()
    own = os.path.realpath(os.path.dirname(path) if path else os.getcwd())
    return own if Path(folder).resolve().is_relative_to(own) and may_be_root(Path(own)) else None


def spellings(root: str) -> list[str]:
    """Return a root, and the paths through links by which the script's `__file__` leads to it."""
    parents = Path(script() or root).parents
    return [root, *(str(parent) for parent in parents if os.path.realpath(parent) == root)]


def _marked_root(folder: str) -> str | None:
    start = Path(folder).resolve()
    for names in _MARKERS:
        for candidate in (start, *start.parents):
            if any(os.path.exists(candidate / name) for name in names) and may_be_root(candidate):
                return str(candidate)
    return None


def may_be_root(folder: Path) -> bool:
    """Return False for the folders that collect unrelated files, and for those above them."""
    general = ("~/Desktop", "~/Documents", "~/Downloads", "/tmp", "/var/tmp", tempfile.gettempdir(), folder.anchor)
    paths = [Path(os.path.expanduser(path)).resolve() for path in ("~", *general)]
    return not any(path.is_relative_to(folder) for path in paths)


def declared_dependencies(root: str, watch: Watch) -> list[str]:
    """Return the requirements that a project declares, including the extras that are installed here.

    Raises
    ------
    InvalidRequestError
        If its `pyproject.toml` is invalid.
    """
    path = os.path.join(root, "pyproject.toml")
    try:
        found = _from_pyproject(tomllib.loads(_text(path, watch)))
    except (tomllib.TOMLDecodeError, AttributeError, TypeError) as error:
        fix = "correct it, or use `hub.options(packages=False)`"
        raise InvalidRequestError(
            f"cannot read the dependencies in {path}: {error}", "invalid_request", [fix]
        ) from error
    # An editable install knows what a `setup.py` declares.
    found += [each.name for each in installed().by_name.values() if each.project == Path(root)]
    return found + _from_requirements(os.path.join(root, "requirements.txt"), watch, set())


def _from_pyproject(settings: dict[str, Any]) -> list[str]:
    project = settings.get("project", {})
    found = list(project.get("dependencies", ()))
    for extra, requirements in project.get("optional-dependencies", {}).items():
        if not DEVELOPMENT_EXTRA.match(extra) and all(name_of(text) in installed().by_name for text in requirements):
            found += requirements
    return found + list(settings.get("tool", {}).get("poetry", {}).get("dependencies", ()))


def _from_requirements(path: str, watch: Watch, seen: set[str]) -> list[str]:
    if path in seen:
        return []
    seen.add(path)
    found = []
    for line in _text(path, watch).splitlines():
        text = re.sub(r"(^|\s)(#|--hash|\\$).*", "", line).strip()
        if included := _INCLUDE.match(text):
            found += _from_requirements(os.path.realpath(Path(path).parent / included[1]), watch, seen)
        elif text and not text.startswith("-"):
            found.append(text)
    return found


def _text(path: str, watch: Watch) -> str:
    watch.add(path)
    return watch.read(path).contents.decode("utf-8-sig", "replace") if os.path.isfile(path) else ""
