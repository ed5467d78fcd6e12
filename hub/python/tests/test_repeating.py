"""`retry` and `reproduce`. Each test is a script, because a retry looks up the user's code by name."""

from __future__ import annotations

import subprocess
import sys
import textwrap
from pathlib import Path

import pytest

import forge_hub

PRELUDE = """
import sys
sys.path.append({package!r})
import forge_hub
import dataclasses, enum, importlib, os, pathlib, pickle, warnings
from unittest import TestCase
raises = TestCase().assertRaisesRegex
warns = TestCase().assertWarnsRegex
warnings.simplefilter("error", forge_hub.ForgeWarning)
forge_hub.Client._pins_packages = False
hub = forge_hub.Client({url!r}, {key!r})
"""


@pytest.fixture
def run(hub, tmp_path):
    def run_script(body, key=hub.key):
        prelude = PRELUDE.format(package=str(Path(forge_hub.__file__).parents[1]), url=hub.url, key=key)
        (tmp_path / "main.py").write_text(prelude + textwrap.dedent(body))
        done = subprocess.run([sys.executable, "main.py"], cwd=tmp_path, capture_output=True, text=True)
        assert done.returncode == 0, done.stdout + done.stderr
        return done.stdout

    return run_script


def test_retry_reruns_only_the_failed_calls_with_current_code(run):
    shown = run("""
        OFFSET = 0
        def f(x, scale):
            print("ran")
            return scale // (x + OFFSET)
        with raises(ZeroDivisionError, "") as caught:
            hub.map(f, [1, 0, 4], scale=12)
        job = hub.job(caught.exception)
        assert f'"{job.id}").reproduce(1)' in caught.exception.__notes__[0]
        assert hub.job(pickle.loads(pickle.dumps(caught.exception.__cause__))).id == job.id
        OFFSET = 2
        assert job.retry().result() == [12, 6, 3]
        def f(x, scale):
            return os.environ["FORGE_TASK"]
        assert job.retry().result() == [12, "1", 3]
        assert job.retry(lambda x, scale: 1 / 0).retry(lambda x, scale: -scale).result() == [12, -12, 3]
    """)
    assert shown.count("ran") == 4


def test_retry_from_a_new_process_keeps_arguments_and_files(run, tmp_path):
    for name in ("all", "own0", "own1"):
        (tmp_path / f"{name}.bin").write_text(name)
    job = run("""
        class Unit(enum.Enum):
            M = 1
        @dataclasses.dataclass
        class Point:
            x: int
            unit: Unit = Unit.M
        def broken(point, shared, earlier):
            return 1 // point.x
        runner = hub.options(inputs=["all.bin", lambda point, *_: f"own{point.x}.bin"], env={"MODE": "fast"})
        shared = hub.put(Point(7))
        print(runner.map_async(broken, [Point(1), Point(0)], [shared] * 2, [hub.submit(abs, -5)] * 2).wait().id)
    """).strip()
    for path in tmp_path.glob("*.bin"):
        path.unlink()
    run(f"""
        job = hub.job("{job}")
        with warns(forge_hub.ForgeWarning, "was submitted with"):
            assert job.retry().wait().state == "failed"
        with raises(forge_hub.ForgeError, "`Point`"):
            job.retry(print)
        class Unit(enum.Enum):
            M = 1
        class Point:
            def next(self):
                return self.x + self.unit.value
        def fixed(point, shared, earlier):
            return point.next(), shared.next(), earlier, open("all.bin").read(), open("own0.bin").read()
        assert job.retry(fixed).result() == [1, (1, 8, 5, "all", "own0")]
        assert job.retry(lambda *_: os.environ["MODE"]).result() == [1, "fast"]
    """)


def test_retry_covers_additions_and_executors(run):
    run("""
        def f(x):
            return 12 // x
        def g(x):
            return BASE // x
        def load():
            global BASE
            BASE = 24
        job = hub.options(open=True).map_async(f, [1, 0])
        job.add(f, [2, "three"])
        with raises(forge_hub.ConflictError, "close"):
            job.retry(str)
        assert job.close().retry(str).result() == [12, "0", 6, "three"]

        with hub.executor(1, initializer=load) as pool:
            futures = [pool.submit(g, 2), pool.submit(f, 0), pool.submit(g, 0)]
        job = hub.job(futures[2].exception())
        with raises(ValueError, "more than one function: f, g"):
            job.retry(str)
        def f(x):
            return "f"
        def g(x):
            return BASE
        assert job.retry(g).result() == [12, "f", 24]
    """)


def test_retry_finds_the_function_in_every_kind_of_call(run):
    run("""
        import joblib
        def f(x):
            return 1 // x
        class Model:
            def predict(self, x):
                return 1 // x
        single = hub.submit(Model().predict, x=0)
        batched = hub.options(batch_size=100).map_async(f, range(-150, 150))
        with raises(ZeroDivisionError, "") as chunked, hub.executor() as pool:
            list(pool.map(f, [1, 0], chunksize=2))
        with raises(ZeroDivisionError, "") as parallel:
            joblib.Parallel(2, backend="forge")([joblib.delayed(f)(0)])
        def f(x):
            return "new"
        class Model:
            def predict(self, x):
                return "new"
        assert single.retry().result() == "new"
        assert batched.retry().result() == [1 // x if x else "new" for x in range(-150, 150)]
        assert hub.job(chunked.exception).retry().result() == [["new", "new"]]
        assert hub.job(parallel.exception).retry().result() == [["new"]]
    """)


def test_retry_says_when_a_module_has_to_be_reloaded(run, tmp_path):
    (tmp_path / "model.py").write_text("def f(x): return 1 // x")
    run("""
        import model
        job = hub.map_async(model.f, [1, 0]).wait()
        pathlib.Path("model.py").write_text("def f(x): return 'corrected'")
        with raises(forge_hub.ForgeWarning, "reload"):
            job.retry()
        importlib.reload(model)
        assert job.retry().result() == [1, "corrected"]
        # IPython's autoreload replaces the code of an edited function in place.
        pathlib.Path("model.py").write_text("def f(x): return 'patched'")
        model.f.__code__ = (lambda x: "patched").__code__
        assert job.retry().result() == [1, "patched"]
    """)


@pytest.mark.parametrize("client", ["hub", "forge_hub.local(cpus=1)"])
def test_debugger_stops_in_a_reproduced_call_with_its_variables(run, tmp_path, client):
    (tmp_path / "data.bin").write_text("sent")
    (tmp_path / "config.py").write_text("RATE = 1")
    run(f"""
        import config
        config.RATE = 2
        HERE = 12  # The script that makes the call has a variable of this name too.
        def f(x, large):
            text = open("data.bin").read()
            return HERE * config.RATE // x
        with {client} as client:
            job = client.options(inputs="data.bin").map_async(f, [4, 0], large=bytearray(1 << 20)).wait()
            assert job.reproduce(1, "bug").samefile("bug")
    """)
    debugger = [sys.executable, "-m", "pdb", "-c", "continue", ".forge/call.py"]
    typed = "p x, HERE, config.RATE, text\n"
    command = [tmp_path / "bug/run.sh", "--sandbox", "off", "--", *debugger]
    done = subprocess.run(command, input=typed, capture_output=True, text=True)
    assert "(0, 12, 2, 'sent')" in done.stdout, done.stdout + done.stderr


def test_retry_does_not_load_the_calls_of_a_colleague(run, hub):
    status = hub.submit(abs, "text").wait().status()
    request = {"project": status["project"], "label": "retrier", "scopes": ["jobs:read", "jobs:write", "blobs"]}
    script = f"""
        with raises(forge_hub.AuthenticationError, "trust"):
            hub.job("{status["id"]}").retry()
    """
    run(script, key=hub.request("POST", "/v1/keys", request)["key"])


def test_retry_keeps_results_despite_new_files_and_names_old_lambdas(run):
    run("""
        def f(get):
            return 1 // get(), os.environ["FORGE_JOB"]
        DIVISOR = 0
        job = hub.map_async(f, [lambda: 1, lambda: DIVISOR]).wait()
        DIVISOR = 1
        pathlib.Path("results.csv").write_text("1")
        with warns(forge_hub.ForgeWarning, "a copy of `<lambda>`"):
            again = job.retry()
        assert again.result() == [(1, job.id), (1, again.id)]
    """)


def test_retry_names_old_lambdas_in_shared_values(run):
    run("""
        def f(model):
            return 1 // model["get"]()
        job = hub.submit(f, hub.put({"get": lambda: 0})).wait()
        with warns(forge_hub.ForgeWarning, "a copy of `<lambda>`"):
            job.retry().wait()
    """)


def test_values_of_an_earlier_session_have_the_classes_of_this_one(run):
    definitions = """
        State = enum.Enum("State", "GOOD BAD")
        class Diverged(Exception):
            pass
        @dataclasses.dataclass
        class Fit:
            state: State
            def score(self):
                return 10
        def fit(n):
            if n:
                raise Diverged
            return Fit(State.GOOD)
    """
    job = run(f"""{definitions}
        print(hub.map_async(fit, [0, 1]).wait().id)
    """).strip()
    read = f"value, error = hub.job('{job}').result(return_exceptions=True)"
    run(f"""
        with warns(forge_hub.ForgeWarning, "has not defined"):
            {read}
        {definitions}
        {read}
        assert value == fit(0) and isinstance(error, Diverged)
        assert pickle.loads(pickle.dumps(value)) == value
        assert Fit.score.__globals__ is globals()
    """)
    for edited in (definitions.replace("GOOD BAD", "BAD GOOD"), definitions.replace("10", "20")):
        run(f"""{edited}
        with warns(forge_hub.ForgeWarning, "differs from yours"):
            {read}
        assert (value.state.name, value.score()) == ("GOOD", 10)
        """)


def test_earlier_sessions_job_as_an_argument_warns_of_its_classes(run):
    job = run("""
        class Fit: pass
        print(hub.submit(Fit).wait().id)
    """).strip()
    run(f"""
        class Fit: pass
        for earlier in (hub.job("{job}"), hub.submit(Fit)):
            job = hub.submit(lambda value: isinstance(value, Fit), earlier)
            assert job.result() != ("own copy of the class `Fit`" in job.log(0, stream="stderr"))
    """)
