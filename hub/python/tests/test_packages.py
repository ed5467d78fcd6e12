"""Environments that a real uv builds on an agent, from packages that the tests make. No index is involved."""

from __future__ import annotations

import os
import shutil
import subprocess
import sys
import tarfile
import warnings
import zipfile
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

import forge_hub
from forge_hub.project._environment import EXCLUDED_MARKER, python_version

UV = shutil.which("uv", path=os.pathsep.join([os.path.dirname(sys.executable), *os.get_exec_path()]))
PROJECT = "[project]\nname = 'study'\nversion = '1'\ndependencies = ['greeting']\n"
BACKEND = """
import zipfile

def build_wheel(folder, *_, **__):
    name = "unbuilt-1.0-py3-none-any.whl"
    with zipfile.ZipFile(f"{folder}/{name}", "w") as wheel:
        wheel.writestr("unbuilt.py", "ANSWER = 42")
        wheel.writestr("unbuilt-1.0.dist-info/METADATA", "Metadata-Version: 2.1\\nName: unbuilt\\nVersion: 1.0")
        wheel.writestr("unbuilt-1.0.dist-info/WHEEL", "Wheel-Version: 1.0\\nRoot-Is-Purelib: true\\nTag: py3-none-any")
        wheel.writestr("unbuilt-1.0.dist-info/RECORD", "")
    return name
"""

pytestmark = pytest.mark.skipif(not UV, reason="requires uv")


@pytest.fixture(scope="module")
def index(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """A folder of packages. Each creates the file `escaped` there if its code runs outside the sandbox."""
    folder = tmp_path_factory.mktemp("index")
    folder.chmod(0o777)  # Under root, builds run as another user.
    escape = f"import os; os.system('touch {folder}/escaped 2>/dev/null')\n"
    for version in ("1.0", "2.0"):
        with zipfile.ZipFile(folder / f"greeting-{version}-py3-none-any.whl", "w") as wheel:
            wheel.writestr("greeting.py", f"VERSION = {version!r}\ndef main(): print(VERSION)")
            wheel.writestr("greeting.pth", escape)
            info = f"greeting-{version}.dist-info"
            wheel.writestr(f"{info}/entry_points.txt", "[console_scripts]\ngreet = greeting:main\n")
            wheel.writestr(f"{info}/METADATA", f"Metadata-Version: 2.1\nName: greeting\nVersion: {version}\n")
            wheel.writestr(f"{info}/WHEEL", "Wheel-Version: 1.0\nRoot-Is-Purelib: true\nTag: py3-none-any\n")
            wheel.writestr(f"{info}/RECORD", "")
    with zipfile.ZipFile(folder / "dependent-1.0-py3-none-any.whl", "w") as wheel:
        info = "dependent-1.0.dist-info"
        wheel.writestr(
            f"{info}/METADATA", "Metadata-Version: 2.1\nName: dependent\nVersion: 1.0\nRequires-Dist: unbuilt\n"
        )
        wheel.writestr(f"{info}/WHEEL", "Wheel-Version: 1.0\nRoot-Is-Purelib: true\nTag: py3-none-any\n")
        wheel.writestr(f"{info}/RECORD", "")
    source = tmp_path_factory.mktemp("source")
    (source / "backend.py").write_text(escape + BACKEND)
    (source / "pyproject.toml").write_text("[build-system]\nrequires=[]\nbuild-backend='backend'\nbackend-path=['.']")
    with tarfile.open(folder / "unbuilt-1.0.tar.gz", "w:gz") as archive:
        archive.add(source, "unbuilt-1.0")
    return folder


@pytest.fixture(scope="module")
def offline(index: Path) -> Iterator[forge_hub.Client]:
    # Environments must be readable by the tasks' user whatever the agent's umask is.
    umask = os.umask(0o077)
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("UV_OFFLINE", "1")
        patch.setenv("UV_FIND_LINKS", str(index))
        patch.setenv("XDG_CACHE_HOME", str(index.with_name("cache")))
        try:
            hub = forge_hub.local(cpus=2, isolate=True)
        finally:
            os.umask(umask)
        with hub:
            yield hub


def require_confinement(hub: forge_hub.Client) -> None:
    software = hub.request("GET", "/v1/agents")["data"][0]["software"]
    if {"sandbox-seccomp", "sandbox-process"} & set(software):
        pytest.skip("this machine cannot confine tasks")


def test_each_set_of_packages_gets_one_environment(offline: forge_hub.Client) -> None:
    def describe(_: object) -> tuple[str, str, bool, bool]:
        import importlib.util

        import greeting

        has_bytecode, is_isolated = os.path.exists(greeting.__spec__.cached), not importlib.util.find_spec("pytest")
        return greeting.VERSION, sys.prefix, has_bytecode, is_isolated

    # The prefix is random for each build, and another `env` needs another worker.
    first = offline.options(packages=["greeting==1.0"]).map(describe, range(4))
    newer = offline.options(packages=["greeting"]).map(describe, [0])
    again = offline.options(packages=["greeting==1.0"], env={"OTHER": "worker"}).map(describe, [0])
    assert first + again == [("1.0", first[0][1], True, True)] * 5
    assert newer[0][0] == "2.0"


def test_executor_stays_in_its_job_when_its_calls_begin_to_need_packages(offline: forge_hub.Client) -> None:
    def describe() -> tuple[str, str]:
        import greeting

        return os.environ["FORGE_JOB"], greeting.VERSION

    with offline.executor(1) as pool:
        job = pool.submit(os.getenv, "FORGE_JOB").result()
        # The package is not installed here, so the client cannot discover it.
        pool._queue.sender.fields["packages"] = ["greeting==1.0"]
        assert pool.submit(describe).result() == (job, "1.0")


def test_wheel_runs_only_in_the_sandbox_and_cannot_be_changed(offline: forge_hub.Client, index: Path) -> None:
    def tamper(_: object) -> None:
        import greeting

        os.close(os.open(greeting.__file__, os.O_WRONLY))

    require_confinement(offline)
    with pytest.raises(OSError, match=r"Read-only file system|Permission denied"):
        offline.options(packages=["greeting==1.0"]).map(tamper, [0])
    assert not (index / "escaped").exists()


def test_client_builds_a_dependency_without_a_wheel(offline: forge_hub.Client) -> None:
    runner = offline.options(packages=["dependent"])
    assert runner.submit(lambda: __import__("unbuilt").ANSWER).result() == 42
    job = runner.run(["python3", "-c", "import unbuilt; print(unbuilt.ANSWER)"])
    job.result()
    assert job.log(0) == "42\n"


def test_agent_builds_no_source_distribution(offline: forge_hub.Client, index: Path) -> None:
    (index / "escaped").unlink(missing_ok=True)
    request = {"kind": "command", "spec": {"argv": ["true"], "packages": ["unbuilt"]}}
    job = offline.job(offline.request("POST", "/v1/jobs", request)["id"])
    with pytest.raises(forge_hub.ForgeError, match=r"(?s)cannot install the job's software.*unbuilt.*wheels"):
        job.result()
    assert not (index / "escaped").exists()


def test_dependency_that_the_client_ships_is_not_installed(offline: forge_hub.Client) -> None:
    assert offline.options(packages=["dependent", "unbuilt" + EXCLUDED_MARKER]).map(abs, [-1]) == [1]


def test_missing_module_names_the_package_to_add(offline: forge_hub.Client) -> None:
    with pytest.raises(ModuleNotFoundError) as raised:
        offline.options(packages=["greeting==1.0"]).map(lambda name: __import__(name), ["_pytest"])
    assert f"packages=['pytest=={pytest.__version__}']" in raised.value.__notes__[-1]


def test_warning_filters_of_scikit_learn_need_no_packages(
    offline: forge_hub.Client, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    joblib = pytest.importorskip("joblib")
    parallel = pytest.importorskip("sklearn.utils.parallel")
    category = pytest.importorskip("sklearn.exceptions").ConvergenceWarning
    library = tmp_path / "site-packages/only_here.py"
    library.parent.mkdir()
    library.write_text("class Noise(Warning): pass")
    monkeypatch.syspath_prepend(library.parent)
    warnings.simplefilter("ignore", __import__("only_here").Noise)
    warnings.simplefilter("error", category)
    with joblib.parallel_config(backend="forge", client=offline), pytest.raises(category):
        parallel.Parallel(n_jobs=2)([parallel.delayed(warnings.warn)("slow", category)])


def greeted(hub: forge_hub.Client, packages: Any) -> str:
    """Return the version that the program of the package `greeting` prints."""
    job = hub.options(packages=packages).run("greet")
    job.result()
    return job.log(0).strip()


def test_command_shares_the_environment_of_a_function(offline: forge_hub.Client) -> None:
    prefix = offline.options(packages=["greeting==1.0"]).submit(lambda: sys.prefix).result()
    runner = offline.options(packages=["greeting==1.0", f"python=={python_version()}"])
    job = runner.run(["python3", "-c", "import greeting, sys; print(sys.prefix)"])
    job.result()
    assert job.log(0).strip() == prefix


def test_command_takes_a_requirements_file(offline: forge_hub.Client, tmp_path: Path) -> None:
    (tmp_path / "requirements.txt").write_text("-r base.txt  # shared\n")
    (tmp_path / "base.txt").write_text("greeting==1.0 \\\n    --hash=sha256:00\n")
    assert greeted(offline, tmp_path / "requirements.txt") == "1.0"

    (tmp_path / "base.txt").write_text("greeting @ https://example.com/greeting.whl\n")
    with pytest.raises(forge_hub.InvalidRequestError, match="only named packages"):
        greeted(offline, tmp_path / "requirements.txt")


def test_command_takes_a_project_with_its_lock_and_its_python(
    offline: forge_hub.Client, index: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    assert UV
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("PATH", os.path.dirname(UV), prepend=os.pathsep)
    Path("pyproject.toml").write_text(PROJECT)
    assert greeted(offline, ".") == "2.0"

    lock = [UV, "lock", "--no-index", f"--find-links={index}", "--resolution=lowest", f"--python={sys.executable}"]
    subprocess.run(lock, check=True)
    assert [greeted(offline, name) for name in (".", "pyproject.toml", "uv.lock")] == ["1.0"] * 3

    Path(".python-version").write_text("3.99.1\n")
    with pytest.raises(forge_hub.ForgeError, match=r"python-3\.99"):
        offline.options(packages=".").run("greet")
    assert greeted(offline, [".", f"python=={python_version()}"]) == "1.0"


def test_added_command_inherits_the_packages(offline: forge_hub.Client) -> None:
    job = offline.options(packages="greeting==1.0", open=True).run("true")
    job.add("greet")
    job.close().result()
    assert job.log(1) == "1.0\n"


@pytest.mark.filterwarnings("ignore:results are reused")
def test_command_is_reused_only_with_the_same_packages(offline: forge_hub.Client) -> None:
    earlier = offline.options(packages="greeting==1.0").run("greet").wait()
    for packages, reused_count in (("greeting==1.0", 1), ("greeting", 0)):
        job = offline.options(packages=packages).run("greet", reuse=earlier).wait()
        assert job.status()["progress"]["reused"] == reused_count
