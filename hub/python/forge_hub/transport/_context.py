"""Finds the cluster and the credentials in the same places as the CLI. Never writes the CLI's file."""

from __future__ import annotations

import os
import sys
from collections.abc import Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

from ..errors import InvalidRequestError, NotFoundError

if sys.version_info >= (3, 11):
    import tomllib
else:
    import tomli as tomllib

DEFAULT_URL = "http://127.0.0.1:7400"
#: The environment variables that select a cluster.
VARIABLES = ("FORGE_URL", "FORGE_KEY", "FORGE_CA", "FORGE_CONTEXT")


@dataclass(frozen=True)
class Context:
    """The node URLs of a cluster, an API key, and the path of the CA certificate."""

    urls: tuple[str, ...]
    key: str | None = field(default=None, repr=False)
    ca: str | None = None


def resolve(
    url: str | Sequence[str] | None, key: str | None, ca: str | os.PathLike[str] | None, name: str | None
) -> Context:
    """Return the context in which arguments override environment variables, which override the saved context.

    A context that is named by an argument is an argument too, so the environment does not apply to it.
    """
    if name is None:
        url, key, ca = url or _variable("FORGE_URL"), key or _variable("FORGE_KEY"), ca or _variable("FORGE_CA")
    saved = _saved(name or _variable("FORGE_CONTEXT"), has_url=bool(url))
    known = [*saved.get("urls", ()), *saved.get("discovered", ())]
    urls = url.split(",") if isinstance(url, str) else url or known
    urls = [each.strip().rstrip("/") for each in urls if each.strip()] or [DEFAULT_URL]
    urls = [each if "://" in each else f"https://{each}" for each in urls]
    # A CA makes the client use TLS even for an `http` URL, so the saved one applies only to its own cluster and key.
    known += [each.replace("//127.0.0.1:", "//localhost:") for each in known]
    if not key or any(each in known or not each.startswith("http://") for each in urls):
        ca = ca or saved.get("ca")
    key = key or saved.get("key")
    return Context(tuple(dict.fromkeys(urls)), key.strip() if key else None, os.path.abspath(ca) if ca else None)


def _variable(name: str) -> str | None:
    return os.environ.get(name, "").strip() or None


def _saved(name: str | None, has_url: bool) -> dict[str, Any]:
    """Return the named context of the CLI's file, or else its current one, which is empty if there is none."""
    folder = _variable("FORGE_CONFIG_DIR") or Path(_variable("XDG_CONFIG_HOME") or "~/.config", "forge")
    path = Path(os.path.expanduser(folder), "contexts.toml")
    try:
        if hasattr(os, "geteuid") and {path.stat().st_uid, path.parent.stat().st_uid} - {0, os.geteuid()}:
            raise InvalidRequestError(f"{path} belongs to another user; set FORGE_CONFIG_DIR to a folder of your own")
        file = tomllib.loads(path.read_text(encoding="utf-8"))
    except FileNotFoundError:
        file = {}
    except tomllib.TOMLDecodeError as error:
        raise InvalidRequestError(f"{path}: {error}") from None
    contexts: dict[str, dict[str, Any]] = file.get("contexts", {})
    # Without a URL, a current context that does not exist would lead to whichever hub is at the default address.
    if name is None and not has_url:
        name = file.get("current")
    if name is not None and name not in contexts:
        fix = f"available contexts: {', '.join(contexts)}" if contexts else "pass `url=` and `key=` instead"
        raise NotFoundError(f"context `{name}` not found", "not_found", [fix])
    return contexts.get(name or file.get("current", ""), {})
