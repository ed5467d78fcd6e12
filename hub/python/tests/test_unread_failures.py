"""A pool or an executor warns once of failures that the script never reads, and is otherwise quiet."""

from __future__ import annotations

import os
import subprocess
import sys
import threading
import warnings
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest

from forge_hub import Client, LocalClient
from forge_hub.executors import _failures

Use = Callable[[Any], object]


def swallow(use: Use) -> Use:
    def swallowing(pool: Any) -> None:
        with pytest.raises(ValueError, match="invalid literal"):
            use(pool)

    return swallowing


UNREAD: dict[str, tuple[str, Use, str]] = {
    "submit": ("executor", lambda pool: [pool.submit(int, text) for text in "1xy"], "2 tasks .*\nValueError: "),
    "lazy map": ("executor", lambda pool: pool.map(int, "x"), "a task .*\nValueError: "),
    "unpicklable": ("executor", lambda pool: pool.submit(id, threading.Lock()), "\nUnpicklableError: "),
    "callback": ("pool", lambda pool: pool.apply_async(int, "x", callback=print), "a task "),
    "map_async": ("pool", lambda pool: pool.map_async(int, "xy").wait(), "2 tasks "),
    "imap": ("pool", lambda pool: pool.imap_unordered(int, "x"), "a task "),
}
READ: dict[str, tuple[str, Use]] = {
    "no failure": ("executor", lambda pool: pool.submit(int, "1")),
    "exception": ("executor", lambda pool: pool.submit(int, "x").exception()),
    "map": ("executor", swallow(lambda pool: list(pool.map(int, "xy")))),
    "get": ("pool", swallow(lambda pool: pool.map(int, "xy"))),
    "imap": ("pool", swallow(lambda pool: list(pool.imap(int, "xy")))),
    "successful": ("pool", lambda pool: [result := pool.apply_async(int, "x"), result.wait(), result.successful()]),
    "error_callback": ("pool", lambda pool: pool.apply_async(int, "x", error_callback=id)),
}


def use_and_end(hub: Client, kind: str, use: Use, **options: Any) -> None:
    with getattr(hub, kind)(1, **options) as pool:
        use(pool)
        if kind == "pool":
            pool.close()
            pool.join()


@pytest.mark.parametrize("case", UNREAD)
def test_unread_failures_cause_one_warning(hub: Client, case: str) -> None:
    kind, use, message = UNREAD[case]
    with pytest.warns(match=message) as warned:
        use_and_end(hub, kind, use)
    assert [warning.filename for warning in warned] == [__file__]


def test_failed_initializer_is_reported_only_by_the_log(hub: Client, caplog: pytest.LogCaptureFixture) -> None:
    _failures._report_all()  # those of earlier tests
    with warnings.catch_warnings():
        warnings.simplefilter("error")
        use_and_end(hub, "executor", lambda pool: pool.submit(abs, 1), initializer=int, initargs=("x",))
        _failures._report_all()
    assert "the initializer failed" in caplog.text


@pytest.mark.parametrize("case", READ)
def test_failure_that_the_script_has_seen_causes_none(hub: Client, case: str) -> None:
    with warnings.catch_warnings():
        warnings.simplefilter("error")
        use_and_end(hub, *READ[case])


@pytest.mark.parametrize(("last_line", "warning_count"), [("future.exception()", 0), ("", 1)])
def test_future_that_is_still_held_can_be_read_until_exit(
    hub: LocalClient, tmp_path: Path, last_line: str, warning_count: int
) -> None:
    script = f"""import forge_hub
with forge_hub.Client().options(packages=False).executor(1) as pool:
    future = pool.submit(int, "x")
{last_line}"""
    variables = {"FORGE_URL": hub.url, "FORGE_KEY": hub.key, "PYTHONPATH": str(Path(__file__).parents[1])}
    command = [sys.executable, "-c", script]
    ended = subprocess.run(command, cwd=tmp_path, env=os.environ | variables, capture_output=True, text=True)
    assert (ended.returncode, ended.stderr.count("was never read")) == (0, warning_count), ended.stderr
