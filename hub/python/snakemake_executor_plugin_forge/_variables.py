"""The environment variables that a Snakefile sets for its rules through `os.environ`."""

import os
import re
import shlex
from collections.abc import Callable, Iterable, Mapping
from pathlib import Path


class Variables:
    """The environment variables that differ from the `inherited` ones, and are named in the workflow's `sources`.

    The others have been set by a library, or loaded from a file of credentials.
    """

    def __init__(self, inherited: Mapping[str, str], sources: Iterable[str]) -> None:
        self._inherited = inherited
        words = {word for path in sources for word in re.findall(r"\w+", Path(path).read_text(errors="replace"))}
        changed = (name for name in sorted(os.environ) if os.environ[name] != inherited.get(name))
        self.values = {name: os.environ[name] for name in changed if name in words}

    def exports(self, relocate: Callable[[str], str]) -> dict[str, str]:
        """Return the commands that set the variables which depend on the agent. The others are passed privately."""
        commands = {}
        for name, value in self.values.items():
            # What has been added to a search path is added to the agent's.
            inherited = self._inherited.get(name) if name.endswith("PATH") else None
            parts = list(map(relocate, value.split(inherited) if inherited else [value]))
            if parts != [value]:
                commands[name] = f"export {name}=" + f'"${name}"'.join(map(shlex.quote, parts))
        return commands
