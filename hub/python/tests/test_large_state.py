"""A large variable is pickled for each submission, so that a call never gets an old value."""

from __future__ import annotations

import contextlib
from collections.abc import Iterator

import pytest
from sessions import Session

from forge_hub import LocalClient

TABLES = """
import numpy
BYTES = bytearray(70_000)
PRICES = {n: 0 for n in range(20_000)}
GRID = numpy.zeros((200, 200), order="F")
MODEL = {"weights": [0] * 70_000}
"""


@pytest.fixture(scope="module")
def session(host: LocalClient, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Session]:
    with contextlib.closing(Session(host, tmp_path_factory.mktemp("project"))) as started:
        yield started


def test_each_job_compares_all_of_a_large_value(session: Session) -> None:
    session.run("""
        table = bytearray(1 << 20)
        alias = [table]
        for table[12345] in (1, 2):
            assert hub.submit(lambda: (table[12345], alias[0] is table)).result() == (table[12345], True)
    """)


def test_change_inside_a_large_value_of_a_module_is_sent(session: Session) -> None:
    session.run(f"write('tables.py', {TABLES!r})")
    session.run("""
        import tables
        def read(_): return tables.BYTES[77], tables.PRICES[77], tables.GRID[7, 7], tables.MODEL["weights"][77]
        for value in (1, 2, 0):
            tables.BYTES[77] = tables.PRICES[77] = tables.GRID[7, 7] = tables.MODEL["weights"][77] = value
            check(read)
    """)


def test_large_value_that_changes_between_two_imports_is_sent_under_both_names(session: Session) -> None:
    session.run("""
        write("first.py", "TABLE = bytearray(70_000)")
        write("second.py", "from first import TABLE")
        import first
        first.TABLE[77] = 1
        import second
        check(lambda _: (second.TABLE[77], second.TABLE is first.TABLE))
    """)


def test_unchanged_large_value_of_a_module_stays_home_and_gets_one_hint(session: Session) -> None:
    session.run("""
        write("noise.py", "import os\\nTABLE = bytearray(os.urandom(1 << 20))")
        import noise
        warned.clear()
        futures = [pool.submit(lambda: noise.TABLE[:16]) for _ in range(12)]
        assert noise.TABLE[:16] not in [each.result() for each in futures]
        assert ["`noise.TABLE` is large" in str(each.message) for each in warned] == [True]
    """)


def test_loop_of_submits_is_never_stale_and_gets_one_hint(session: Session) -> None:
    session.run("""
        weights = bytearray(1 << 20)
        def read(_): return weights[77]
        warned.clear()
        assert list(pool.map(read, range(25))) == [0] * 25 and not warned
        futures = [pool.submit(read, 0) for weights[77] in range(25)]
        assert [each.result() for each in futures] == list(range(25))
        assert ["hub.put" in str(each.message) for each in warned] == [True]
    """)


def test_unchanged_value_keeps_the_workers_copy(session: Session) -> None:
    session.run("""
        import pandas
        state = [pandas.DataFrame({"a": range(50_000), "b": "text"}), set(map(str, range(20_000)))]
        def grow(): return state.append(0) or len(state)
        assert [pool.submit(grow).result() for _ in range(3)] == [3, 4, 5]
    """)
