"""Times the peers, each in a process of its own, and compares their figures with the job's."""

import contextlib
import multiprocessing
import os
import sys
from collections.abc import MutableMapping
from typing import Any

import numpy as np

from .case import Peer
from .processes import usage, warm_memory


def time_all(peers: dict[str, Peer], expected: Any, tolerance: float) -> dict[str, dict[str, float]]:
    """Returns a report for each peer that is installed."""
    context = multiprocessing.get_context("fork")
    reports = {}
    for name, peer in peers.items():
        with context.Manager() as manager:
            shared = manager.dict()
            process = context.Process(target=_time, args=(peer, shared))
            warm_memory()
            process.start()
            process.join()
            assert process.exitcode == 0, f"{name} has failed"
            report = dict(shared)
        if not report:
            continue
        error = float(np.max(np.abs(report.pop("figures") / expected - 1)))
        assert error < tolerance, f"{name} differs by {error}"
        reports[name] = report | {"error": error}
    return reports


def _time(peer: Peer, report: MutableMapping[str, Any]) -> None:
    """Fills in `report`, unless the peer is not installed."""
    own_share = 1.0
    started_s = 0.0

    def start(share: float) -> None:
        nonlocal own_share, started_s
        own_share = share
        started_s = usage(os.getpid()).cpu_s

    with contextlib.redirect_stdout(sys.stderr), contextlib.suppress(ImportError):
        figures = peer(start)
        used = usage(os.getpid())
        report.update(cpu=(used.cpu_s - started_s) / own_share, share=own_share, peak_mb=used.peak_mb, figures=figures)
