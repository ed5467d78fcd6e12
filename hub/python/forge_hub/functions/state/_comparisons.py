"""Decides when a large value is compared in full, and not just by the sample in its fingerprint.

The rule: each submission compares all of a value, or a warning names the variable. Comparing later would not do,
because a change can be undone by then, as in ``x[i] += h; submit(f); x[i] -= h``.
"""

from __future__ import annotations

import contextlib
import contextvars
import time
import weakref
from collections.abc import Callable, Iterator
from typing import NamedTuple

from ...files._inputs import Inputs
from ._fingerprint import Fingerprint

#: Repeated comparisons draw on a token bucket of CPU time, which fills by a share of the elapsed time.
BUDGET_SECONDS_INITIAL = 0.1
BUDGET_SECONDS_MAX = 2.0
BUDGET_SHARE = 0.05

_joint_submission: contextvars.ContextVar[object] = contextvars.ContextVar("joint_submission", default=None)


@contextlib.contextmanager
def one_submission() -> Iterator[None]:
    """Let the calls that this thread submits share their comparisons. No code of the user may run between them."""
    token = _joint_submission.set(object())
    try:
        yield
    finally:
        _joint_submission.reset(token)


class _Match(NamedTuple):
    """The submission for which a value was last found unchanged, and the CPU time that this took."""

    submission: object
    seconds: float
    #: Whether a later submission has only sampled the value.
    was_skipped: bool = False


class Comparisons:
    """The full comparisons of one job or one executor. The first one of each value is made whatever it costs."""

    def __init__(self, inputs: Inputs) -> None:
        #: The job's inputs, which relocate the paths in a value when it is pickled.
        self.inputs = inputs
        #: The labels of the variables that the current submission has compared only in part.
        self.incomplete: set[str] = set()
        self._matches: weakref.WeakKeyDictionary[Fingerprint, _Match] = weakref.WeakKeyDictionary()
        self._submission = object()
        self._budget_seconds = BUDGET_SECONDS_INITIAL
        self._filled_at = time.monotonic()
        #: The time between the previous submission and the current one.
        self._interval_seconds = 0.0

    def start_submission(self) -> None:
        """Assume that the user's code has run since the last comparisons."""
        self._submission = _joint_submission.get() or object()
        self.incomplete.clear()
        now = time.monotonic()
        self._interval_seconds = now - self._filled_at
        self._budget_seconds = min(self._budget_seconds + BUDGET_SHARE * self._interval_seconds, BUDGET_SECONDS_MAX)
        self._filled_at = now

    def record(self, fingerprint: Fingerprint, seconds: float) -> None:
        """Note that all of a value has just been read, and how long that took."""
        self._matches[fingerprint] = _Match(self._submission, seconds)

    def verify(self, fingerprint: Fingerprint, label: str, compare: Callable[[], bool]) -> bool:
        """Return whether a value that matches its fingerprint counts as unchanged. `compare` checks all of it."""
        last = self._matches.get(fingerprint)
        if last and (last.submission is self._submission or not fingerprint.is_sampled):
            return True
        if last and not self._should_repeat(last):
            self._matches[fingerprint] = _Match(last.submission, last.seconds, was_skipped=True)
            self.incomplete.add(label)
            return True
        self._matches.pop(fingerprint, None)
        started = time.thread_time()
        if not compare():
            return False
        seconds = time.thread_time() - started
        self.record(fingerprint, seconds)
        if last:
            self._budget_seconds -= seconds
        return True

    def _should_repeat(self, last: _Match) -> bool:
        # Once a burst of calls has exhausted the budget, save it for after a pause, when a change is more likely.
        if last.was_skipped and self._interval_seconds < last.seconds:
            return False
        return last.seconds <= self._budget_seconds
