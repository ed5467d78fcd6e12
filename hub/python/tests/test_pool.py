"""`hub.pool()` does what a `multiprocessing.Pool` does. `peers/check.sh pool` runs CPython's own tests."""

import itertools
import multiprocessing
import queue
import threading
import time
from multiprocessing.pool import ThreadPool

import pytest

from forge_hub import Client, UnpicklableError


def attempt(function, *args):
    try:
        return function(*args)
    except Exception as error:
        return type(error)


def exercise(pool):
    """Return what a pool answers to all of its methods."""
    called = []
    failing = pool.imap(int, ["1", "x", "3"])
    broken = pool.imap(abs, (1 // n for n in (1, 0)))
    failed = pool.map_async(int, "1x", callback=called.append, error_callback=lambda error: called.append(type(error)))
    answers = [
        pool.apply(int, ("ff",), {"base": 16}),
        pool.map(abs, range(-5000, 0)),
        pool.starmap(pow, [(2, 3), [3, 2]], chunksize=2),
        [pool.map(abs, []), list(pool.imap(abs, iter([])))],
        sorted(pool.imap_unordered(abs, iter(range(-9, 0)), 2)),
        [attempt(next, failing) for _ in range(5)],
        [attempt(next, broken) for _ in range(3)],
        [attempt(failed.get), failed.ready(), failed.successful(), attempt(pool.join)],
    ]
    late = pool.imap(abs, iter(range(30)))
    pool.apply_async(abs, [-7], callback=called.append)
    pool.close()
    pool.join()
    return [*answers, called, list(late), attempt(pool.map, abs, [1])]


def test_pool_answers_like_the_standard_one(hub: Client):
    assert exercise(hub.pool(2)) == exercise(ThreadPool(2))


def test_items_of_imap_may_be_endless_or_wait_for_its_values(hub: Client):
    items = queue.SimpleQueue()
    with hub.pool(2) as pool:
        values = pool.imap(abs, iter(items.get, None))
        with pytest.raises(multiprocessing.TimeoutError):
            values.next(0)
        items.put(-1)
        assert next(values) == 1
        items.put(None)
        assert list(itertools.islice(pool.imap(abs, itertools.count()), 3)) == [0, 1, 2]


def test_leaving_the_block_stops_only_unfinished_calls(hub: Client):
    with hub.options(name="finished pool").pool(1) as pool:
        pool.map(abs, [1])
    assert hub.job("finished pool").wait().state == "succeeded"
    with hub.pool(1) as pool:
        result = pool.map_async(time.sleep, [600] * 5)
        assert [attempt(result.get, 0), attempt(result.successful)] == [multiprocessing.TimeoutError, ValueError]
    assert not result.successful()


def test_pool_has_a_size_and_reports_what_cannot_be_pickled(hub: Client):
    assert [attempt(hub.pool, count) for count in (0, -1)] == [ValueError] * 2
    with hub.pool(3) as pool:
        assert pool._processes == 3
        assert attempt(pool.map, id, [threading.Lock()]) is UnpicklableError
        with pytest.raises(Exception, match="cannot pickle the return value"):
            pool.apply(lambda: threading.Lock())
