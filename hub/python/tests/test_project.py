"""A script in a project with a `src` layout gets the same values from a hub as from direct calls."""

from __future__ import annotations

import os
import subprocess
import sys
import textwrap
from pathlib import Path

from test_environment import write

import forge_hub

SCRIPT = """
import os, sys, uuid, warnings
from pathlib import Path
import forge_hub

ROOT = Path(__file__).resolve().parents[1]
FOLDERS = {"here": os.path.dirname(__file__)}
sys.path.insert(0, str(ROOT / "src"))
from company.model import read_rate

def read(name):
    folders = [ROOT, Path(__file__).parents[1], Path(FOLDERS["here"], "..")]
    folders.append(Path(sys._getframe().f_code.co_filename).parents[1])
    return read_rate(), [(folder / "conf" / name).read_text() for folder in folders]

def measure():
    sizes = sorted(path.stat().st_size for path in (ROOT / "data").iterdir())
    (ROOT / "results/sizes").write_text(str(sizes))

def worker():
    return vars(os).setdefault("worker_name", uuid.uuid4())

warnings.simplefilter("error", forge_hub.ForgeWarning)
with forge_hub.Client(*sys.argv[1:]) as client:
    hub = client.options(packages=False, inputs="conf")
    with hub.executor(1) as pool:
        pool.submit(read, "a.yaml").result()
        for name, text in [("a.yaml", "1"), ("a.yaml", "2"), ("new.json", "3")]:
            (ROOT / "conf" / name).write_text(text)
            assert hub.map(read, [name]) == [read(name)]
            assert pool.submit(read, "a.yaml").result() == read("a.yaml")
    first = hub.submit(worker).result()
    (ROOT / "run.log").write_text("progress")
    assert hub.submit(worker).result() == first
    warnings.filterwarnings("ignore", ".*your versions are kept")
    hub.options(inputs=[], outputs="results/*").submit(measure).result()
"""
PRELUDE = """
import os, sys
from pathlib import Path
import forge_hub

hub = forge_hub.Client(*sys.argv[1:]).options(packages=False)

def refusal(future):
    try:
        return f"returned {future.result()}"
    except PermissionError as error:
        return str(error)
"""
MODEL = """
from pathlib import Path
def read_rate():
    return (Path(__file__).parents[2] / "conf/a.yaml").read_text()
"""


def test_paths_from_file_lead_to_current_files(hub: forge_hub.LocalClient, tmp_path: Path) -> None:
    write(tmp_path, {"pyproject.toml": "", "scripts/run.py": SCRIPT, "src/company/model.py": MODEL})
    write(tmp_path, {"conf/a.yaml": "", "data/small": "x", "data/large": "x" * 2_000_000, "results/sizes": "old"})
    variables = os.environ | {"PYTHONPATH": str(Path(forge_hub.__file__).parents[1])}
    subprocess.run([sys.executable, "scripts/run.py", hub.url, hub.key], cwd=tmp_path, env=variables, check=True)
    assert (tmp_path / "results/sizes").read_text() == "[1, 2000000]"


def test_git_ignored_folder_is_listed(hub: forge_hub.LocalClient, tmp_path: Path) -> None:
    script = """if True:
        import forge_hub, sys, tools
        hub = forge_hub.Client(*sys.argv[1:]).options(packages=False)
        assert hub.submit(tools.read).result() == ["a"]"""
    tools = "import os\ndef read(): return os.listdir(os.path.dirname(__file__) + '/data')"
    write(tmp_path, {"run.py": script, "tools.py": tools, ".gitignore": "data", "data/a": ""})
    variables = os.environ | {"PYTHONPATH": str(Path(forge_hub.__file__).parents[1])}
    subprocess.run([sys.executable, "run.py", hub.url, hub.key], cwd=tmp_path, env=variables, check=True)


def run_script(hub: forge_hub.LocalClient, folder: Path, body: str) -> str:
    """Run a script that has a `hub` and the function `refusal`, and return what it has printed to stderr."""
    write(folder, {"run.py": PRELUDE + textwrap.dedent(body)})
    variables = os.environ | {"PYTHONPATH": str(Path(forge_hub.__file__).parents[1])}
    command = [sys.executable, "run.py", hub.url, hub.key]
    done = subprocess.run(command, cwd=folder, env=variables, capture_output=True, text=True)
    assert done.returncode == 0, done.stderr
    return done.stderr


def test_only_code_and_package_data_are_uploaded(hub: forge_hub.LocalClient, tmp_path: Path) -> None:
    project = tmp_path / "project"
    write(project, dict.fromkeys(["salaries.csv", "settings.yaml", "unused.py", "pyproject.toml"], "# private"))
    write(project, {"model/__init__.py": "", "model/tables/large.csv": "x" * 2_000_000})
    body = """
        import inspect, model, pkgutil
        def read(): return len(pkgutil.get_data(model.__name__, "tables/large.csv")), inspect.getsource(read)
        job = hub.submit(read)
        assert job.result() == read()
        job.reproduce(0, "../copy")"""
    run_script(hub, project, body)
    copies = [path for path in (tmp_path / "copy").rglob("*") if path.is_file() and os.access(path, os.R_OK)]
    assert "large.csv" in [path.name for path in copies]
    assert [path for path in copies if b"# private" in path.read_bytes()] == []


def test_swallowed_error_fails_the_call_and_names_the_option(hub: forge_hub.LocalClient, tmp_path: Path) -> None:
    write(tmp_path, {"pyproject.toml": "", "conf/local.ini": "[model]\nrate = 0.07", "scripts/.keep": ""})
    body = """
        import configparser, multiprocessing
        os.chdir("scripts")
        def rate(path):
            settings = configparser.ConfigParser()
            settings.read(path)
            return settings.getfloat("model", "rate", fallback=0.05)
        def forked(path):
            child = multiprocessing.get_context("fork").Process(target=rate, args=[path])
            child.start()
            child.join()
        for function in (rate, forked):
            for path in ("../conf/local.ini", Path("../conf/local.ini").resolve()):
                assert "inputs=['../conf/local.ini']" in refusal(hub.submit(function, path))
        assert hub.options(inputs=["../conf/local.ini"]).submit(rate, "../conf/local.ini").result() == 0.07"""
    run_script(hub, tmp_path, body)


def test_module_that_has_missed_a_file_serves_no_later_call(hub: forge_hub.LocalClient, tmp_path: Path) -> None:
    write(
        tmp_path, {"local.ini": "", "config.py": "import configparser\nconfigparser.ConfigParser().read('local.ini')"}
    )
    body = """
        def load():
            import config
        with hub.executor(1) as pool:
            for _ in range(2):
                assert "local.ini" in refusal(pool.submit(load))
            assert pool.submit(abs, -1).result() == 1"""
    run_script(hub, tmp_path, body)


def test_python_may_look_for_source_and_entry_points(hub: forge_hub.LocalClient, tmp_path: Path) -> None:
    write(tmp_path, {".gitignore": "run.py", "study.egg-info/PKG-INFO": "", "study.egg-info/entry_points.txt": ""})
    body = """
        import importlib.metadata, warnings
        def look():
            warnings.warn("careful")
            importlib.metadata.entry_points()
        hub.submit(look).result()"""
    assert "careful" in run_script(hub, tmp_path, body)


def test_busy_executor_gets_the_project_as_it_is_now(hub: forge_hub.LocalClient, tmp_path: Path) -> None:
    write(tmp_path, {"model/__init__.py": "", "model/rate": "1", "results.csv": ""})
    body = """
        import glob, model, pkgutil, time
        def read(): return pkgutil.get_data(model.__name__, "rate"), sorted(glob.glob("*.csv"))
        pool = hub.executor(2)
        slow = pool.submit(time.sleep, 600)
        for change in ("true", "echo 2 > model/rate", "touch new.csv"):
            os.system(change)
            assert pool.submit(read).result() == read(), change
        def worker(): return vars(os).setdefault("worker_name", os.urandom(8))
        first = pool.submit(worker).result()
        os.system("echo row >> results.csv")
        assert pool.submit(worker).result() == first and not slow.done()
        pool._queue.abort(RuntimeError())"""
    run_script(hub, tmp_path, body)


def test_reused_parallel_gets_the_inputs_as_they_are_now(hub: forge_hub.LocalClient, tmp_path: Path) -> None:
    write(tmp_path, {"rate": ""})
    body = """
        import joblib
        with joblib.parallel_config("forge", client=hub, inputs="rate"), joblib.Parallel(2) as parallel:
            for rate in "12":
                Path("rate").write_text(rate)
                assert parallel([joblib.delayed(Path("rate").read_text)()]) == [rate]"""
    run_script(hub, tmp_path, body)
