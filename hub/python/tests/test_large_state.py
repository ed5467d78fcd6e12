"""A large global is pickled for each submission, and a module's large value only if it is assigned or sent."""

from __future__ import annotations

import contextlib
from collections.abc import Iterator

import pytest
from sessions import Session

from forge_hub import LocalClient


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


def test_change_inside_a_large_value_of_a_module_has_to_be_sent(session: Session) -> None:
    session.run("""
        write("tables.py", "SMALL = bytearray(60_000)\\nLARGE = bytearray(70_000)")
        import tables
        tables.SMALL[77] = tables.LARGE[77] = 1
        def read(): return tables.SMALL[77], tables.LARGE[77]
        assert hub.submit(read).result() == (1, 0)
        assert hub.options(send="tables.LARGE").submit(read).result() == (1, 1)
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
