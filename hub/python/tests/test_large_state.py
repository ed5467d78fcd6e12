"""A call sees a change inside a large value, or a warning names the variable."""

from __future__ import annotations

import contextlib
from collections.abc import Iterator

import pytest
from sessions import Session

from forge_hub import LocalClient


@pytest.fixture(scope="module")
def session(host: LocalClient, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Session]:
    with contextlib.closing(Session(host, tmp_path_factory.mktemp("project"))) as started:
        started.run("""
            import contextlib, importlib, os
            from unittest import mock
            from forge_hub.functions.state import _checksum, _comparisons
            @contextlib.contextmanager
            def executor_with_budget(seconds):
                warned.clear()
                with mock.patch.multiple(_comparisons, BUDGET_SECONDS_INITIAL=seconds, BUDGET_SECONDS_MAX=seconds):
                    with hub.executor(1) as executor:
                        yield executor
            def named(): return [str(each.message).split()[0] for each in warned]
        """)
        yield started


def test_each_job_compares_all_of_a_large_value(session: Session) -> None:
    session.run("""
        table = bytearray(1 << 20)
        alias = [table]
        for table[12345] in (1, 2):
            assert hub.submit(lambda: (table[12345], alias[0] is table)).result() == (table[12345], True)
    """)


def test_each_job_compares_all_of_a_large_value_that_a_module_has_created(session: Session) -> None:
    session.run("""
        write("tables.py", '''
            import collections, numpy, os, pandas
            ARRAY = numpy.zeros(100_000)
            ROWS = {key: [0] for key in range(20_000)}
            COUNTS = collections.Counter(range(20_000))
            FRAME = pandas.DataFrame({"a": ARRAY, "b": "text"})
            UNTOUCHED = [FRAME.copy(), {str(key): (key, [key]) for key in range(20_000)}, [b"%d" % os.getpid()]]
        ''')
        import tables
        from tables import ARRAY
        def read(): return ARRAY.sum(), tables.ROWS[77], tables.COUNTS[77], tables.FRAME.a.sum(), ARRAY is tables.ARRAY
        for change in (
            "", "ARRAY[77] = 1", "tables.ROWS[77][0] = 2", "tables.COUNTS[77] = 3", "tables.FRAME.iloc[77, 0] = 4"
        ):
            exec(change)
            assert hub.submit(read).result() == read(), change
        held = [tables.UNTOUCHED[0].describe(), *tables.UNTOUCHED[1].items()]
        assert hub.submit(lambda: int(tables.UNTOUCHED[2][0]) == os.getpid()).result(), "an unchanged value was sent"
    """)


def test_executor_sees_a_change_that_is_undone_after_the_submit(session: Session) -> None:
    session.run("""
        write("weights.py", "NAMED = bytearray(1 << 20)\\nLOADED = bytearray(1 << 20)")
        import weights
        table = bytearray(1 << 20)
        def nudged(value):
            for step in (0, 1, 2, 0):
                value[77] += step
                yield "weights"
                value[77] -= step
        with executor_with_budget(1000) as executor:
            for value, read in [
                (table, lambda _: table[77]),
                (weights.NAMED, lambda _: weights.NAMED[77]),
                (weights.LOADED, lambda name: importlib.import_module(name).LOADED[77]),
            ]:
                assert list(executor.map(read, nudged(value))) == [0, 1, 2, 0]
        assert not named(), named()
    """)


def test_comparing_an_unchanged_value_keeps_the_workers_copy(session: Session) -> None:
    session.run("""
        import pandas
        state = [pandas.DataFrame({"a": range(50_000), "b": "text"}), set(map(str, range(20_000)))]
        def grow(): return state.append(0) or len(state)
        with executor_with_budget(1000) as executor:
            assert [executor.submit(grow).result() for _ in range(3)] == [3, 4, 5]
    """)


def test_value_that_exceeds_the_budget_is_named_once(session: Session) -> None:
    session.run("""
        def read(at): return table[at]
        with executor_with_budget(-1) as executor:
            for table in (hub.put(bytearray(1 << 20)), bytearray(1 << 20), bytearray(2 << 20)):
                assert list(executor.map(read, range(3))) == [0, 0, 0] and not named(), named()
            for at in range(2):
                executor.submit(read, at)
                assert named() == ["`table`"], named()
    """)


def test_change_deep_in_a_librarys_object_is_sent(session: Session) -> None:
    session.run("""
        write("records.py", "import argparse\\nROWS = [argparse.Namespace(size=0) for _ in range(11_000)]")
        import records
        for records.ROWS[77].size in (0, 1):
            assert hub.submit(lambda: records.ROWS[77].size).result() == records.ROWS[77].size
    """)


def test_modules_value_beyond_the_checksums_limit_is_named(session: Session) -> None:
    session.run("""
        write("huge.py", "TABLE = bytearray(1 << 20)")
        warned.clear()
        with mock.patch.object(_checksum, "HASHED_BYTES_MAX", 1000):
            import huge
            hub.submit(lambda: len(huge.TABLE)).result()
        assert named() == ["`huge.TABLE`"], named()
    """)
