"""What a row of the table consists of."""

import re
from collections.abc import Callable
from dataclasses import dataclass, field
from typing import Any

#: A peer calls this with its share of the work, once its code is loaded. Its time counts from then.
Start = Callable[[float], None]
#: Does the job's work with another tool, and returns figures to compare with the job's.
Peer = Callable[[Start], Any]


@dataclass(frozen=True)
class Case:
    """A job whose input files are in the current folder, and the tools that do the same work."""

    #: The arguments of `forge submit`, with each file as `@NAME`.
    spec: str
    #: The peers that compute in the job's precision, by name.
    peers: dict[str, Peer]
    #: Finds the peers' figures in the job's result document, or in its files under `out/`.
    figures: Callable[[Any], Any]
    #: The largest relative difference between a peer's figure and the job's.
    tolerance: float
    #: The peers that compute in single precision, by name.
    float32_peers: dict[str, Peer] = field(default_factory=dict)

    def files(self) -> list[str]:
        return re.findall(r"@([\w.]+)", self.spec)


@dataclass(frozen=True)
class Row:
    """A case, and how to run it."""

    #: Writes the input files into the current folder.
    prepare: Callable[[], Case]
    #: Whether agents read the input from a volume, instead of the client uploading it.
    is_on_volume: bool = False
    #: Whether two agents of different providers share the CPUs, so that each can check the other.
    has_checker: bool = False
    #: Whether to also measure an upload of the input without a job.
    times_upload: bool = False
