"""`retry` and `debug`. Each test is a script, because both look up the user's code by name."""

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
    def run_script(body, typed="", key=hub.key):
        prelude = PRELUDE.format(package=str(Path(forge_hub.__file__).parents[1]), url=hub.url, key=key)
        (tmp_path / "main.py").write_text(prelude + textwrap.dedent(body))
        done = subprocess.run([sys.executable, "main.py"], cwd=tmp_path, input=typed, capture_output=True, text=True)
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
        assert f'"{job.id}").debug(1)' in caught.exception.__notes__[0]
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
        job.debug()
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
        with raises(ValueError, "several functions: f, g"):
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


def test_debugger_sees_the_call_as_it_was_and_leaves_no_trace(run, hub, tmp_path):
    (tmp_path / "data.bin").write_text("sent")
    (tmp_path / "config.py").write_text("RATE = 1; CALLS = []")
    script = """
        import config
        SCALE = 12
        SEEN = []
        def f(x):
            global LAST
            LAST = config.RATE = x
            SEEN.append(x)
            config.CALLS.append(x)
            text = open("data.bin").read()
            return SCALE // x
        job = hub.options(inputs="data.bin").map_async(f, [4, 0]).wait()
        SCALE = 99
        pathlib.Path("data.bin").write_text("edited")
        before = (f, os.getcwd(), dict(os.environ), list(sys.path))
        assert job.debug() is None
        assert job.debug(0, step=True) == 3
        assert (SCALE, SEEN, config.RATE, config.CALLS, "LAST" in globals()) == (99, [], 1, [], False)
        assert before == (f, os.getcwd(), dict(os.environ), sys.path)
        print(job.id)
    """
    shown = run(script, typed="p x, SCALE, text\nq\np 'stepping', x\nc\n")
    assert "(0, 12, 'sent')" in shown and "('stepping', 4)" in shown

    status = hub.job(shown.split()[-1]).status()
    request = {"project": status["project"], "label": "debugger", "scopes": ["jobs:read", "jobs:write", "blobs"]}
    (tmp_path / "config.py").unlink()
    script = f"""
        for repeat in (hub.job("{status["id"]}").debug, hub.job("{status["id"]}").retry):
            with raises(forge_hub.AuthenticationError, "trust"):
                repeat()
        assert hub.job("{status["id"]}", trust="{status["owner_id"]}").debug(0) == 3
        assert "config" not in sys.modules and "f" not in globals()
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
