"""Options go through `hub.options`, and keywords go to the function."""

from __future__ import annotations

import os
import sys
from collections.abc import Callable
from pathlib import Path
from typing import Any

import joblib
import numpy as np
import pytest
from proxy import Proxy

from forge_hub import CallOptions, Client, CommandJob, InvalidRequestError, PythonJob
from forge_hub.jobs._options import OPTIONS, SETTINGS

STARTS: dict[str, Callable[..., Any]] = {
    "map": lambda hub, **keywords: hub.map(abs, [1], **keywords),
    "map_async": lambda hub, **keywords: hub.map_async(abs, [1], **keywords),
    "submit": lambda hub, **keywords: hub.submit(abs, 1, **keywords),
    "executor": lambda hub, **keywords: hub.executor(**keywords),
    "run": lambda hub, **keywords: hub.run("true", **keywords),
    "monte_carlo": lambda hub, **keywords: hub.kinds.monte_carlo("pi", **keywords),
    "blas": lambda hub, **keywords: hub.kinds.blas("a.npy", "b.npy", **keywords),
    "climate_pca": lambda hub, **keywords: hub.kinds.climate_pca("a.nc", **keywords),
    "cat_model": lambda hub, **keywords: hub.kinds.cat_model("a.csv", "b.csv", **keywords),
    "ffmpeg": lambda hub, **keywords: hub.kinds.ffmpeg("a.mp4", **keywords),
}
INAPPLICABLE: dict[str, dict[str, Any]] = {
    "map": {"open": True, "idle_timeout": 1},
    "map_async": {},
    "submit": {"open": True},
    "executor": {"progress": True, "return_exceptions": True, "verify": "standard"},
    "run": {"batch_size": 2, "logs": False, "return_exceptions": True},
    "monte_carlo": {"seed": 1},
    "blas": {"retries": 1},
    "climate_pca": {"outputs": "eofs"},
    "cat_model": {"seed": 1},
    "ffmpeg": {"time_limit": 1},
}


@pytest.mark.parametrize("method", STARTS)
def test_misplaced_option_is_rejected_before_any_request(client: Client, proxy: Proxy, method: str) -> None:
    with pytest.raises(TypeError, match=r"hub\.options\(memory="):
        STARTS[method](client, memory="2G")
    for name, value in INAPPLICABLE[method].items():
        with pytest.raises(TypeError, match=f"`{name}` does not apply"):
            STARTS[method](client.options(**({"set": {name: value}} if name in SETTINGS else {name: value})))
    assert not proxy.requests


@pytest.mark.filterwarnings("error::forge_hub.ForgeWarning")
def test_every_keyword_reaches_the_function(hub: Client) -> None:
    keywords = dict.fromkeys([*CallOptions.__optional_keys__, "self", "function", "items"], 7)
    assert hub.map(dict, [()], **keywords) == [keywords]
    assert hub.map_async(dict, [()], **keywords).result() == [keywords]
    assert hub.submit(lambda **given: given, **keywords).result() == keywords


def test_keywords_of_a_map_are_copied_and_resolved_like_arguments(hub: Client) -> None:
    def collect(item: int, seen: list[int], shared: int, earlier: int) -> list[int]:
        seen.append(item + shared + earlier)
        return seen

    values = hub.map(collect, range(4), seen=[], shared=hub.put(10), earlier=hub.submit(abs, -100))
    assert values == [[110], [111], [112], [113]]


def test_options_chain_and_never_change(hub: Client) -> None:
    env = {"MODE": "fast"}
    base = hub.options(env=env, priority=3, name="base")
    env["MODE"] = "changed"
    jobs = [runner.submit(os.getenv, "MODE") for runner in (base.options(priority=7, name=None), base)]
    seen = [(job.result(), job.status()["priority"], job.status()["name"]) for job in jobs]
    assert seen == [("fast", 7, "getenv"), ("fast", 3, "base")]
    assert "fast" not in repr(base)


def test_options_are_the_defaults_for_waiting(hub: Client) -> None:
    job: PythonJob[Any] = hub.options(return_exceptions=True).map_async(int, ["x"])
    assert isinstance(job.result()[0], ValueError)
    assert isinstance(dict(job.as_completed())[0], ValueError)
    with pytest.raises(ValueError, match="invalid literal"):
        job.result(return_exceptions=False)


def test_program_gets_the_files_of_its_options_too(
    hub: Client, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(tmp_path)
    for name in "ab":
        Path(name).write_text(name)
    runner = hub.options(inputs=Path().glob("a"), cpus="{cpus}")
    for _ in range(2):
        assert runner.run("cat a b", each={"cpus": [1]}, inputs="b").wait().log() == "ab"


def test_kind_takes_its_own_fields_next_to_options(hub: Client) -> None:
    kinds = hub.options(name="own fields", progress=False).kinds
    status = kinds.monte_carlo("pi", samples=100, seed=7).status()
    assert (status["name"], int(status["request"]["spec"]["seed"])) == ("own fields", 7)
    a = np.arange(6.0).reshape(2, 3)
    np.testing.assert_array_equal(kinds.blas(a, a, transA=True, alpha=2).result(), 2 * a.T @ a)
    np.testing.assert_array_equal(kinds.blas(a, op="syrk").result(), a @ a.T)


def test_attached_jobs_accept_additions(hub: Client) -> None:
    runner = hub.options(open=True, env={"MODE": "fast"})
    calls = hub.job(runner.map_async(abs, [-1]).id)
    assert isinstance(calls, PythonJob)
    assert calls.add(os.getenv, ["MODE", "UNSET"], default="none") == range(1, 3)
    assert calls.close().result() == [1, "fast", "none"]

    commands = hub.job(runner.run("echo 0").id)
    assert isinstance(commands, CommandJob)
    assert commands.add("echo {n}", each={"n": [1, 2]}) == range(1, 3)
    with pytest.raises(InvalidRequestError):
        commands.add("true", priority=9)
    assert [task.log() for task in commands.close().result()] == ["0\n", "1\n", "2\n"]


def test_joblib_accepts_a_runner(hub: Client) -> None:
    with joblib.parallel_config("forge", client=hub.options(env={"MODE": "fast"}), inner_max_num_threads=3):
        values = joblib.Parallel(2)(joblib.delayed(os.getenv)(name) for name in ("MODE", "OMP_NUM_THREADS"))
    assert values == ["fast", "3"]


def through_pool(hub: Any, function: Any) -> Any:
    with hub.pool(1) as pool:
        return pool.apply(function, [0])


def through_executor(hub: Any, function: Any) -> Any:
    with hub.executor(1) as executor:
        return executor.submit(function, 0).result()


def through_joblib(options: dict[str, Any], hub: Client, function: Any) -> Any:
    with joblib.parallel_config("forge", client=hub, **options):
        return joblib.Parallel(2)([joblib.delayed(function)(0)])[0]


#: Each way of making one call with some options.
WAYS: dict[str, Callable[[dict[str, Any], Client, Any], Any]] = {
    "map": lambda options, hub, function: hub.options(**options).map(function, [0])[0],
    "submit": lambda options, hub, function: hub.options(**options).submit(function, 0).result(),
    "executor": lambda options, hub, function: through_executor(hub.options(**options), function),
    "pool": lambda options, hub, function: through_pool(hub.options(**options), function),
    "joblib": through_joblib,
}
#: The options that an executor, and so a pool and joblib, refuse.
REFUSED = {"open": True, "max_concurrency": 1, "progress": True, "return_exceptions": True, "verify": "standard"}


def test_each_option_is_either_sent_by_one_table_or_tested_below() -> None:
    """`_options.place` puts every one of `OPTIONS` into the request, whichever way the calls are made."""
    applied_by_client = {"send", "inputs", "outputs", "logs", "batch_size", "packages", "workdir", "set"}
    tested_with_a_shared_disk = {"in_place"}
    assert CallOptions.__optional_keys__ - OPTIONS - REFUSED.keys() == applied_by_client | tested_with_a_shared_disk


@pytest.mark.parametrize("way", ["executor", "pool", "joblib"])
@pytest.mark.parametrize("name", REFUSED)
def test_option_that_a_pool_cannot_honour_is_refused(hub: Client, way: str, name: str) -> None:
    with pytest.raises(TypeError, match=f"`{name}` does not apply"):
        WAYS[way]({name: REFUSED[name]}, hub, abs)


@pytest.mark.parametrize("way", WAYS)
def test_options_are_honoured_by_every_way_of_calling(
    hub: Client, way: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capfd: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.chdir(tmp_path)
    Path("in").write_text("row")
    script = vars(sys.modules["__main__"])
    monkeypatch.setitem(script, "cutoff", 7)
    # A function of the script that names its global only in a string.
    source = "lambda _: [print('noise'), open('out', 'w').write(open('in').read()), eval('cutoff')][-1]"
    options = {"send": "cutoff", "inputs": "in", "outputs": "out", "logs": False, "batch_size": 1, "packages": False}
    options |= {"name": way, "retries": 2, "memory": "700M", "set": {"seed": 5}}
    assert WAYS[way](options, hub, eval(source, script)) == 7
    assert (Path("out").read_text(), "noise" in str(capfd.readouterr())) == ("row", False)
    request = hub.job(way).status()["request"]
    spec = request["spec"]
    assert (spec["batch_size"], spec["retries"], int(spec["seed"]), spec.get("packages")) == (1, 2, 5, None)
    assert request["requirements"]["memory_bytes"] == 700_000_000

    def write(_: int) -> None:
        Path("changed").write_text("row")

    if way in ("executor", "pool"):
        with pytest.raises(TypeError, match="cannot have a `workdir`"):
            WAYS[way]({"workdir": "."}, hub, write)
    else:
        WAYS[way]({"workdir": "."}, hub, write)
        assert Path("changed").read_text() == "row"
