"""`map` and `submit`, from the caller to a worker and back."""

from __future__ import annotations

import dataclasses
import functools
import itertools
import os
import sys
import threading
from typing import Any

import cloudpickle
import pytest

import forge_hub
from forge_hub import CallError, Client, InvalidRequestError, JobCancelledError, JobFailedError
from forge_hub.functions import _calls

# By reference, every worker would import this module and pytest.
cloudpickle.register_pickle_by_value(sys.modules[__name__])


def forever(*_: object) -> None:
    threading.Event().wait()


def test_map_agrees_with_the_built_in(hub: Client) -> None:
    offset = 3
    for arguments in [
        (lambda x: x + offset, range(20)),
        (functools.partial(pow, 2), [0, 70]),
        (divmod, [7, 8, 9], itertools.repeat(2)),
        (complex, [1, 2], [3, 4, 5]),
        (repr, [None, b"", "é", {1: (2.5,)}]),
        (abs, []),
    ]:
        assert hub.map(*arguments) == list(map(*arguments))
    assert hub.map(str.upper, (word for word in "ab")) == ["A", "B"]


def test_submit_passes_every_keyword_to_the_function(hub: Client) -> None:
    job = hub.submit(dict, [("a", 1)], function=2, name=3, memory=4, self=5)
    assert job.result() == {"a": 1, "function": 2, "name": 3, "memory": 4, "self": 5}
    assert job.done() and job.status()["state"] == "succeeded"
    assert job.tasks()[0].fields == job.result()
    assert hub.job(job.id).result() == job.result()
    job.delete()


def test_second_call_starts_no_interpreter(hub: Client) -> None:
    def count() -> int:
        # Process IDs would prove nothing, since each sandbox has its own.
        vars(sys)["calls"] = vars(sys).get("calls", 0) + 1
        return int(vars(sys)["calls"])

    caller = hub.options(env={"TEST": "warm"})
    assert [caller.submit(count).result() for _ in range(3)] == [1, 2, 3]


def test_small_call_uploads_nothing(hub: Client, monkeypatch: pytest.MonkeyPatch) -> None:
    assert hub.submit(abs, -1).result() == 1
    sent, send = [], hub._transport.send

    def record(node: str, method: str, path: str, **options: Any) -> Any:
        sent.append((method, path))
        return send(node, method, path, **options)

    monkeypatch.setattr(hub._transport, "send", record)
    assert hub.submit(abs, -2).result() == 2
    assert [path for method, path in sent if method != "GET"] == ["/v1/jobs"]


def test_class_of_the_caller_comes_back_as_itself(hub: Client) -> None:
    @dataclasses.dataclass
    class Point:
        x: int

    assert hub.map(lambda point: Point(-point.x), [Point(1), Point(2)]) == [Point(-1), Point(-2)]


def test_values_of_every_size_arrive(hub: Client) -> None:
    sizes = [0, 300, 70_000, 3_000_000, 1]
    assert hub.map(lambda size: b"x" * size, sizes) == [b"x" * size for size in sizes]


def test_large_map_is_batched_and_keeps_its_order(hub: Client, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(_calls, "BATCHES_WANTED_MAX", 8)
    job = hub.map_async(lambda x: -x, range(2001))
    assert job.result() == hub.job(job.id).result() == [-x for x in range(2001)]
    assert len(job.tasks()) == 2001


def test_exception_is_raised_again_with_the_remote_traceback(hub: Client) -> None:
    def invert(x: int) -> float:
        return 1 / x

    with pytest.raises(ZeroDivisionError) as raised:
        hub.map(invert, [1, 0, 2, 0])
    cause = raised.value.__cause__
    assert isinstance(cause, CallError) and (cause.item, cause.type_name) == (1, "ZeroDivisionError")
    assert str(cause).count("File ") == 1 and __file__ in str(cause) and "in invert\n    return 1 / x\n" in str(cause)
    values = hub.job(cause.job_id).result(return_exceptions=True)  # type: ignore[call-arg]
    assert values[::2] == [1, 0.5] and [type(value) for value in values[1::2]] == [ZeroDivisionError] * 2


def test_returned_exception_is_a_value_and_a_remote_exit_is_an_error(hub: Client) -> None:
    assert hub.submit(KeyError, "k").result().args == ("k",)
    with pytest.raises(CallError, match="SystemExit: 3"):
        hub.submit(sys.exit, 3).result()


def test_limits_fail_one_call_of_a_batch(hub: Client) -> None:
    def hoard(x: int) -> int:
        kept = b"x" * (x * 200_000_000)
        return forever() or len(kept) if x else 0

    slow: list[Any] = hub.options(batch_size=2, time_limit=1, return_exceptions=True).map(
        lambda x: x and forever(), [1, 0]
    )
    large: list[Any] = hub.options(batch_size=2, memory="100M", return_exceptions=True).map(hoard, [1, 0])
    assert [getattr(value, "code", value) for value in slow + large] == ["timeout", 0, "out_of_memory", 0]
    assert "time_limit=" in str(slow[0]) and "memory=" in str(large[0])


def test_value_that_cannot_travel_fails_only_its_call(hub: Client) -> None:
    class Broken:
        def __reduce__(self) -> Any:
            return int, ("not a number",)

    values: list[Any] = hub.options(return_exceptions=True).map(lambda make: make(), [threading.Lock, Broken, int])
    assert "cannot pickle" in str(values[0]) and values[1].code == "unpickling" and values[2] == 0


def test_retry_completes_the_values(hub: Client) -> None:
    first = hub.options(memory="200M").map_async(lambda x: 12 // (int(os.environ["FORGE_CPUS"]) - x), [0, 1])
    with pytest.raises(ZeroDivisionError):
        first.result()
    # The first call would return 6 if it ran again.
    with pytest.warns(match="the version that was submitted"):
        assert first.retry(cpus=2).result() == [12, 12]


def test_as_completed_yields_before_the_end_and_a_cancel_keeps_values(hub: Client) -> None:
    job = hub.map_async(lambda x: forever() if x == 0 else x, [0, 5])
    assert next(job.as_completed()) == (1, 5)
    with pytest.raises(TimeoutError):
        job.result(timeout=0)
    assert job.cancel()
    with pytest.raises(JobCancelledError):
        job.result()
    values: list[Any] = job.result(return_exceptions=True)
    assert isinstance(values[0], JobCancelledError) and values[1] == 5


def test_job_that_never_started_raises_why(hub: Client) -> None:
    first = hub.submit(forever)
    second = hub.options(after=first).submit(abs, 1)
    first.cancel()
    for job in (second, hub.job(second.id)):
        with pytest.raises(JobFailedError, match=first.id):
            job.result()


def test_max_failures_stops_a_map_and_raises_the_real_exception(hub: Client) -> None:
    job = hub.options(max_failures=1).map_async(lambda x: forever() if x else 1 // x, [1, 0])
    with pytest.raises(ZeroDivisionError):
        job.result()
    assert [type(value) for value in job.result(return_exceptions=True)] == [JobFailedError, ZeroDivisionError]


def test_mistakes_are_reported_before_anything_runs(hub: Client) -> None:
    lock = threading.Lock()
    with pytest.raises(InvalidRequestError, match="item 1 cannot be pickled"):
        hub.map(repr, [0, lock])
    with pytest.raises(InvalidRequestError, match="the function, or a variable that it uses, cannot be pickled"):
        hub.map(lambda _: lock, [1])
    with pytest.raises(TypeError, match="did you mean `batch_size`"):
        hub.options(batchsize=2)  # type: ignore[call-arg]
    with pytest.raises(TypeError, match="expected a function, but got list"):
        hub.map([1], abs)  # type: ignore[arg-type]
    with pytest.raises(forge_hub.InvalidRequestError, match="batch_size"):
        hub.options(batch_size=0).map(abs, [1])


def test_operator_does_not_unpickle_the_values_of_another_project(hub: forge_hub.LocalClient) -> None:
    job = hub.submit(abs, -1).wait()
    assert hub.job(job.id).result() == 1
    project = hub.request("POST", "/v1/projects", {"name": "operators"})["id"]
    request = {"project": project, "label": "operator", "scopes": ["jobs:read", "cluster:admin"]}
    with Client(hub.url, hub.request("POST", "/v1/keys", request)["key"]) as operator:
        foreign = operator.job(job.id)
        with pytest.raises(forge_hub.AuthenticationError, match="unpickling its values"):
            foreign.result()


def test_returned_instance_leaves_its_class_unchanged(hub: Client) -> None:
    rate = 1

    class ModelError(Exception):
        def rate(self) -> int:
            return rate

    def fail() -> None:
        raise ModelError

    def define() -> Any:
        return type("Remote", (), {"answer": 42})()

    assert type(hub.submit(ModelError).result()) is ModelError
    with pytest.raises(ModelError):
        hub.submit(fail).result()
    rate = 2
    assert ModelError().rate() == hub.submit(ModelError().rate).result() == 2
    assert hub.submit(define).result().answer == 42


def test_cached_function_travels_by_value(hub: Client) -> None:
    @functools.lru_cache(maxsize=500)
    def fibonacci(n: int) -> int:
        return n if n < 2 else fibonacci(n - 1) + fibonacci(n - 2)

    assert hub.map(fibonacci, [10, 80]) == [55, fibonacci(80)]
    assert hub.submit(lambda: fibonacci.cache_info().maxsize).result() == 500


def test_errors_that_occur_only_remotely_have_a_fix(hub: Client) -> None:
    with pytest.raises(FileNotFoundError) as missing:
        hub.submit(open, "table.csv").result()
    assert "hub.options(inputs=...)" in missing.value.__notes__[-1]
    with pytest.raises(JobFailedError, match="max_credits") as poor:
        hub.options(batch_size=2, max_credits="0.01").map(abs, [-1, -2, -3])
    assert hub.job(poor.value.job_id).retry(max_credits=5).result() == [1, 2, 3]


def test_arguments_are_deleted_with_their_job(hub: Client) -> None:
    def blobs() -> set[str]:
        return {blob["digest"] for blob in hub._transport.items("/v1/blobs")}

    before = blobs()
    job = hub.submit(len, os.urandom(2 << 20))
    assert job.result() == 2 << 20
    assert blobs() - before
    job.delete()
    assert not blobs() - before


def test_failure_names_the_variable_that_the_call_lacked(hub: Client, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("ONLY_HERE", "1")
    for name, is_named in {"ONLY_HERE": True, "NOWHERE": False}.items():
        with pytest.raises(KeyError) as raised:
            hub.submit(lambda name: os.environ[name], name).result()
        assert ("hub.options(env=" in raised.value.__notes__[-1]) == is_named


@pytest.mark.parametrize("count", [10**10, 10**30])
def test_map_beyond_the_limit_is_refused_before_any_item_is_read(hub: Client, count: int) -> None:
    class Unread:
        def __len__(self) -> int:
            return 10**8

        def __iter__(self) -> Any:
            raise AssertionError("the items were read")

    with pytest.raises(InvalidRequestError, match="limited to 10,000,000 items"):
        hub.map(pow, range(count), Unread())
    assert hub.map(pow, range(count), [3, 3, 3]) == [0, 1, 8], "the shortest argument counts"
