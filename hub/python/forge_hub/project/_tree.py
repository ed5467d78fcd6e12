"""Lists a project for calls. Its files become placeholders, so that a glob finds them although they are not sent."""

from __future__ import annotations

import contextlib
import os
import re
from pathlib import Path
from typing import NamedTuple

from ..files import _folder
from ..files._private import GENERATED, IGNORE_FILE, InputFilter, well_known
from ..files._saving import parents
from ._disk import File, Watch

ENTRIES_MAX = 10_000
#: Logs and notebooks are no package's data. They change all the time, and each new size would replace the workers.
LOG = re.compile(r".*\.(ipynb|log(\.\d+)?)|(nohup|slurm-.*)\.out")


class Placeholder(NamedTuple):
    """Stands in for a file that is not sent."""

    bytes: int
    #: The local path, if this stands in for a folder that has too many entries to list.
    folder: str | None = None


#: None stands for a folder.
Node = File | Placeholder | None


class _Absence(InputFilter):
    """Says only why an entry is not even listed, for which no file has to be read."""

    def check_name(self, path: Path) -> str | None:
        # Each search for entry points would open the metadata of an editable install, which workers have elsewhere.
        if os.path.isdir(path):
            return GENERATED if path.suffix == ".egg-info" else super().check_name(path)
        rule = self._rule_for(path, IGNORE_FILE)
        return well_known(path) or (IGNORE_FILE if rule and not rule.is_negated else None)


def read(root: Path, watch: Watch) -> dict[str, Node]:
    """Return the entries below a root, which `watch` then depends on."""
    private = _Absence()
    for folder in root.parents:
        watch.add(str(folder / IGNORE_FILE))

    def check(path: Path) -> str | None:
        if path.name == IGNORE_FILE:
            watch.add(str(path))
        return private.check(path, root)

    listing = _folder.walk(root, check, entries_max=ENTRIES_MAX, before_listing=lambda folder: watch.add(str(folder)))
    found: dict[str, Node] = {path: Placeholder(0, str(root / path)) for path in listing.unlisted}
    for path, source in listing.files.items():
        found |= dict.fromkeys(parents(path))
        if os.path.isdir(source):
            found[path] = None
        elif path.startswith(".") or LOG.fullmatch(source.name):
            found[path] = Placeholder(0)
        else:
            watch.add(str(source))
            # A file may have been deleted since it was listed.
            with contextlib.suppress(OSError):
                found[path] = Placeholder(source.stat().st_size)
    return found
