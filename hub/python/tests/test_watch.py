"""Progress bars and logging of running calls."""

from __future__ import annotations

import asyncio
import contextlib
import io
import logging
import signal
import sys
import unicodedata

import joblib
import pytest
from cluster import wait_until
from hypothesis import given, settings
from hypothesis import strategies as st
from tqdm import tqdm

from forge_hub.display import _progress
from forge_hub.display._screen import NESTING_MAX, Screen
from forge_hub.jobs import _output

HOSTILE = "\x1b]52;c;cm0=\x07\x1b[2J\x1bc\x9b\u202e"
FRAGMENTS = ["\x1b", "[", "]", "A", "9", "K", "\r", "\n", "\b", "\x07", "\x9b", "é", "\x1b[99A", HOSTILE]


@settings(deadline=None, database=None)
@given(st.lists(st.sampled_from(FRAGMENTS).map(str.encode) | st.binary(max_size=4)))
def test_only_plain_text_leaves_the_screen(chunks):
    screen = Screen()
    text = "".join(map(screen.feed, chunks)) + "".join(screen.live_lines())
    assert {each for each in text if unicodedata.category(each) == "Cc"} <= {"\n", "\t"}
    assert len(screen.live_lines()) <= NESTING_MAX + 1


def test_nested_bars_leave_one_line():
    file = io.StringIO()
    for _ in tqdm(range(2), file=file, mininterval=0, bar_format="outer {n}"):
        list(tqdm(range(3), file=file, mininterval=0, leave=False, bar_format="inner {n}"))
    assert Screen().feed(file.getvalue().encode()) == "outer 2\n"


WAITS = {
    "result": lambda job: job.result(timeout=0.6),
    "wait": lambda job: job.wait(timeout=0.6),
    "as_completed": lambda job: next(job.as_completed(timeout=1.5)),
    "await": lambda job: asyncio.run(asyncio.wait_for(job, 1.5)),
}


@pytest.mark.parametrize("wait", WAITS)
def test_bars_and_records_appear_while_the_call_runs(hub, capsys, wait):
    def call(_):
        logging.getLogger("train").warning("started%s", HOSTILE)
        sys.stderr.write("\router 1\n\rinner 1\x1b[A\n\rinner 2\x1b[A")
        signal.pause()

    shown = ""

    def has_appeared():
        nonlocal shown
        with contextlib.suppress(TimeoutError, asyncio.TimeoutError):
            WAITS[wait](job)
        shown += capsys.readouterr().err
        return "inner" in shown

    job = hub.map_async(call, [0])
    try:
        wait_until(has_appeared)
    finally:
        job.cancel()
    assert "started\n[0] outer 1\n[0] inner 2\n" in shown


def test_redrawing_does_not_use_up_the_limit(hub, capsys):
    hub.submit(print, "\rbusy" * _output.STREAM_CHARACTERS_MAX + "\rdone").result()
    assert capsys.readouterr() == ("done\n", "")


def test_wait_shows_the_output_of_quick_calls_once(hub, capsys):
    job = hub.map_async(lambda n: n or print("first"), range(2 * _output.FOLLOWED_MAX)).wait()
    assert capsys.readouterr().out == "[0] first\n"
    job.result()
    assert capsys.readouterr().out == ""


@pytest.mark.parametrize("way", ["map", "submit", "executor", "joblib"])
def test_calls_log_what_a_direct_call_does(host, capsys, monkeypatch, caplog, way):
    def call(_):
        for name in ("app", "app.noisy", "app.verbose"):
            for level in (logging.DEBUG, logging.INFO, logging.ERROR):
                logging.getLogger(name).log(level, "step %d", 1)

    handler = logging.StreamHandler(sys.stdout)
    handler.setFormatter(logging.Formatter("{name}|{levelname}|{message}", style="{"))
    monkeypatch.setattr(logging.getLogger("app"), "handlers", [handler])
    caplog.set_level(logging.ERROR, "app.noisy")
    caplog.set_level(logging.DEBUG, "app.verbose")
    with host.executor(1) as pool, joblib.parallel_config(backend="forge", client=host):
        ways = {
            "map": lambda: host.map(call, [0]),
            "submit": lambda: host.submit(call, 0).result(),
            "executor": lambda: pool.submit(call, 0).result(),
            "joblib": lambda: joblib.Parallel(2)([joblib.delayed(call)(0)]),
        }
        for level in (logging.INFO, logging.NOTSET):
            caplog.set_level(level, "app")
            call(0)
            expected = capsys.readouterr().out
            ways[way]()
            assert capsys.readouterr().out.replace("[0] ", "") == expected


def test_traceback_is_held_back_for_a_time_however_many_rounds_pass():
    traceback = "Traceback (most recent call last):\nValueError\n"
    stream = _output._Stream(0, "stderr")
    for now in (0, 1, 2, _output.TRACEBACK_HOLD_SECONDS):
        stream.pending = f"earlier\n{traceback}"
        assert stream.hold_traceback(now) == (traceback if now <= 2 else "")


def test_long_build_is_reported_once_without_a_bar(monkeypatch, caplog):
    monkeypatch.setattr(_progress, "QUIET_BUILD_SECONDS", 0)
    watch = _progress.Watch("1", None, False)
    for _ in range(2):
        watch.note({"waiting_reason": {"code": "building_software", "text": "Building"}, "progress": {"running": 0}})
    assert caplog.messages == ["Job 1 is waiting: Building"]


def test_wait_for_the_hubs_disk_is_reported_while_tasks_run(caplog):
    status = {"waiting_reason": {"code": "waiting_for_storage", "text": "The disk is full"}, "progress": {"running": 2}}
    with _progress.Watch("j7", None, False) as watch:
        assert [watch.note(status), watch.note(status)] == ["The disk is full"] * 2
    assert caplog.messages == ["Job j7 is waiting: The disk is full"]
