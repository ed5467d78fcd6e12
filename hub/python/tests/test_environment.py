"""What is shipped and pinned for a pickle. No hub is involved."""

from __future__ import annotations

import importlib
import io
import json
import os
import subprocess
import sys
import time
from collections.abc import Iterator
from importlib import metadata
from pathlib import Path
from typing import Any

import pytest

from forge_hub import ForgeWarning, InvalidRequestError
from forge_hub.project import _environment
from forge_hub.project._disk import File
from forge_hub.project._environment import RecordingPickler, capture
from forge_hub.project._layout import SITE_PACKAGES, Environment, mirrored
from forge_hub.project._tree import Placeholder


@pytest.fixture
def project(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Path]:
    """A folder on `sys.path`, as is its `site-packages`."""
    for folder in (tmp_path / "project/site-packages", tmp_path / "project"):
        folder.mkdir(parents=True, exist_ok=True)
        monkeypatch.syspath_prepend(folder)
    yield tmp_path / "project"
    for name, module in list(sys.modules.items()):
        if str(tmp_path) in str(vars(module).get("__spec__")):
            del sys.modules[name]


def write(folder: Path, files: dict[str, str]) -> None:
    for path, text in files.items():
        (folder / path).parent.mkdir(parents=True, exist_ok=True)
        (folder / path).write_text(text)
    importlib.invalidate_caches()


def install(project: Path, name: str, version: str, *requires: str, **files: str) -> None:
    """Install a distribution whose module is called `<name>_module`."""
    headers = [f"Name: {name}", f"Version: {version}", *(f"Requires-Dist: {text}" for text in requires)]
    info = {"METADATA": "\n".join(headers), "RECORD": f"{name}_module.py,,\n../../bin/tool,,", **files}
    info = {f"{name}-{version}.dist-info/{path}": text for path, text in info.items()}
    write(project / "site-packages", {f"{name}_module.py": "", **info})


def notebook(source: str) -> Any:
    """Return `f` from a cell."""
    namespace: dict[str, Any] = {"__name__": "__main__"}
    exec(source, namespace)
    return namespace["f"]


def needs(obj: object, pin: bool = True) -> tuple[bytes, Environment]:
    file, imported = io.BytesIO(), set[str]()
    RecordingPickler(file, imported).dump(obj)
    return file.getvalue(), capture(imported, pin=pin)


def own(environment: Environment) -> list[str]:
    """Return the files that are shipped, relative to their folders on `sys.path`."""
    paths = [path for path, file in environment.files.items() if isinstance(file, File)]
    folders = [f"{folder}/" for folder in environment.import_path]
    return [path.removeprefix(folder) for path in paths for folder in folders if path.startswith(folder)]


def run_on_worker(environment: Environment, folder: Path, code: str, given: bytes = b"") -> bytes:
    write(folder, {path: file.contents.decode() for path, file in environment.files.items() if isinstance(file, File)})
    variables = {"PYTHONPATH": os.pathsep.join(environment.import_path)}
    return subprocess.check_output([sys.executable, "-S", "-c", code], input=given, cwd=folder, env=variables)


def test_shipped_files_suffice_in_an_interpreter_without_packages(project: Path, tmp_path: Path) -> None:
    files = {
        "helpers.py": "import json\ndef scale(x):\n    from model import core\n    return x * core.factor()",
        "late.py": "OFFSET = 1",
        "model/__init__.py": "",
        "model/core.py": "from . import io\ndef factor(): return int(io.read())",
        "model/io.py": "import pkgutil, spaced.inner\ndef read(): return pkgutil.get_data('model', 'data/factor.txt')",
        "model/data/factor.txt": "7",
        "spaced/inner.py": "",
    }
    left = ["unrelated.py", "core.py", "model/.env", "model/venv/pyvenv.cfg", "model/venv/a.py", "spaced/notes.txt"]
    write(project, {**files, **dict.fromkeys(left, "")})
    pickled, environment = needs(
        notebook("import helpers\ndef f(x):\n import late\n return helpers.scale(x) + late.OFFSET")
    )
    assert (own(environment), environment.packages) == (sorted(files), [])

    call = "import pickle, sys; print(pickle.load(sys.stdin.buffer)(6))"
    assert run_on_worker(environment, tmp_path / "worker", call, pickled) == b"43\n"


def test_closure_with_a_relative_import_ships_its_package(project: Path) -> None:
    source = "def make():\n def inner():\n  from .other import x\n return inner"
    write(project, {"closures/__init__.py": source, "closures/other.py": "", "other.py": ""})
    assert own(needs(importlib.import_module("closures").make())[1]) == ["closures/__init__.py", "closures/other.py"]


def test_edit_is_seen_although_size_and_timestamp_are_unchanged(project: Path) -> None:
    for text in ("x = 1", "x = 2"):
        write(project, {"edited.py": text})
        os.utime(project / "edited.py", (1, 1))
        assert capture(["edited"], pin=False).files[mirrored(str(project / "edited.py"))].contents == text.encode()


def test_used_distributions_are_pinned_with_their_dependencies(project: Path) -> None:
    requires = [
        "Base.Lib>=1; python_version >= '3'",
        "plots; extra == 'all'",
        "mac; sys_platform == 'darwin'",
        "absent",
    ]
    install(project, "top", "2.5.1+cpu", *requires)
    install(project, "base_lib", "1.2", "top")
    for name in ("plots", "mac", "unused"):
        install(project, name, "1.0")
    write(project, {"uses_top.py": "import top_module\ntry: import not_installed\nexcept ImportError: pass"})
    pinned, unpinned = capture(["uses_top"], pin=True), capture(["uses_top"], pin=False)
    assert (own(pinned), pinned.packages) == (["uses_top.py"], ["base-lib==1.2", "top==2.5.1"])
    assert (own(unpinned), unpinned.packages) == (["uses_top.py"], [])


@pytest.mark.filterwarnings("error")
@pytest.mark.parametrize("origin", [{}, {"direct_url.json": "{}"}], ids=["pinned", "shipped"])
def test_upgrade_of_an_imported_package_causes_a_warning(project: Path, origin: dict[str, str]) -> None:
    install(project, "stemmer", "2.0", **origin)
    importlib.import_module("stemmer_module")
    capture(["stemmer_module"], pin=True)
    (project / "site-packages/stemmer-2.0.dist-info").rename(project / "removed")
    install(project, "stemmer", "3.0", **origin)
    # The file system's own clock is too coarse for so quick an upgrade.
    for folder in ("site-packages", "site-packages/stemmer-3.0.dist-info"):
        os.utime(project / folder, (time.time(), time.time()))
    with pytest.warns(ForgeWarning, match=r"calls use stemmer 3\.0"):
        capture(["stemmer_module"], pin=True)


def test_distribution_from_a_path_is_shipped_instead_of_pinned(project: Path) -> None:
    install(project, "private", "0.1", "built", **{"direct_url.json": "{}"})
    install(project, "built", "3.0", **{"direct_url.json": "{}", "INSTALLER": "conda\n"})
    environment = capture(["private_module"], pin=True)
    assert own(environment) == ["private-0.1.dist-info/METADATA", "private_module.py"]
    assert environment.packages == ["built==3.0", "private; sys_platform == 'never'"]


def test_arguments_and_ufuncs_pin_their_packages() -> None:
    numpy, special = pytest.importorskip("numpy"), pytest.importorskip("scipy.special")
    assert needs([numpy.ones(3)])[1].packages == [f"numpy=={numpy.__version__}"]
    assert f"scipy=={metadata.version('scipy')}" in needs(special.erf)[1].packages


def test_this_package_is_shipped_without_its_optional_dependencies() -> None:
    environment = capture(["forge_hub"], pin=True)
    assert f"{SITE_PACKAGES}/forge_hub/__init__.py" in environment.files
    pinned = {pin.partition("==")[0] for pin in environment.packages}
    assert pinned & {"blake3", "forge-hub", "joblib", "numpy", "tqdm", "urllib3"} == {"blake3", "tqdm", "urllib3"}


def test_data_of_a_package_counts_towards_its_limit(project: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    write(project, {"heavy/__init__.py": "", "heavy/weights.bin": "0" * (2 << 20)})
    assert own(capture(["heavy"], pin=False)) == ["heavy/__init__.py", "heavy/weights.bin"]
    write(project, {"heavy/weights.bin": "0" * 2000})
    monkeypatch.setattr(_environment, "BYTES_MAX", 1000)
    with pytest.raises(InvalidRequestError, match="cannot send `heavy`"):
        capture(["heavy"], pin=False)


def test_editable_package_finds_its_version_on_a_worker(project: Path, tmp_path: Path) -> None:
    origin = json.dumps({"url": project.as_uri(), "dir_info": {"editable": True}})
    install(project, "tides", "1.2", **{"direct_url.json": origin})
    write(project, {"sea/__init__.py": "from importlib.metadata import version\nprint(version('tides'))"})
    write(project, {"pyproject.toml": ""})
    assert run_on_worker(capture(["sea"], pin=True), tmp_path / "worker", "import sea") == b"1.2\n"


def test_optional_dependencies_are_pinned_once_they_are_loaded(project: Path) -> None:
    install(project, "frames", "1", "stats; extra == 'fast'", "plots; extra == 'plot'", 'checks; extra == "test"')
    for name in ("stats", "plots", "checks"):
        install(project, name, "2")
    for name in ("stats_module", "checks_module"):
        importlib.import_module(name)
    assert capture(["frames_module"], pin=True).packages == ["frames==1", "stats==2"]
    assert _environment.fix_for_missing("plots_module") == "use `hub.options(packages=['plots==2'])`"


def test_requirements_add_to_the_pins_or_override_them(project: Path) -> None:
    install(project, "data_frames", "1", "arrays")
    install(project, "arrays", "2")
    for requirement, others in {
        "plots": ["arrays==2", "data-frames==1"],
        "arrays>=3": ["data-frames==1"],
        "Data.Frames[fast]>1": [],
    }.items():
        found = capture(["data_frames_module"], pin=True, requirements=[requirement])
        assert found.packages == sorted([requirement, *others])


@pytest.mark.parametrize("evidence", ["uv", "pip's cache", "setup.py", None])
def test_pure_package_that_was_built_here_is_shipped(project: Path, monkeypatch, evidence: str | None) -> None:
    monkeypatch.setenv("PIP_CACHE_DIR", str(project / "cache"))
    install(project, "settings", "2", "grammar")
    install(project, "grammar", "4", WHEEL="Tag: py3-none-any")
    traces = {
        "uv": {"site-packages/grammar-4.dist-info/uv_build.json": "{}"},
        "pip's cache": {"cache/wheels/1a/grammar-4-py3-none-any.whl": ""},
        "setup.py": {"site-packages/grammar-4.dist-info/METADATA": "Name: grammar\nVersion: 4\nDynamic: summary"},
    }
    write(project, traces.get(evidence, {}))
    found = capture(["settings_module"], pin=True)
    assert found.packages == ["grammar; sys_platform == 'never'" if evidence else "grammar==4", "settings==2"]
    assert ("grammar_module.py" in own(found)) == bool(evidence)
    assert own(capture([], pin=True, requirements=["settings>1"])) == own(found)


@pytest.fixture
def script(project: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Pretend that this process runs a script in `project`."""
    monkeypatch.setattr(sys.modules["__main__"], "__file__", str(project / "run.py"))


@pytest.mark.parametrize(
    "files",
    [
        {"pyproject.toml": "[project]\ndependencies = ['frames[fast]>0', 'plots', 'absent']"},
        {"pyproject.toml": "[project.optional-dependencies]\nrun = ['frames[fast]', 'plots']\ndev = ['checks']"},
        {"pyproject.toml": "[tool.poetry.dependencies]\npython = '*'\nframes = '*'\nplots = '*'\nstats = '*'"},
        {"requirements.txt": "-r more.txt\nplots==1 \\\n --hash=sha256:0\n# checks", "more.txt": "frames[fast] # x"},
    ],
)
def test_declared_dependencies_give_one_environment(project: Path, script: None, files: dict[str, str]) -> None:
    install(project, "frames", "1", "stats; extra == 'fast'")
    for name in ("stats", "plots", "checks"):
        install(project, name, "2")
    write(project, files)
    for imported in ([], ["frames_module"], ["plots_module", "json"]):
        assert capture(imported, pin=True).packages == ["frames==1", "plots==2", "stats==2"]


def test_files_around_a_script_stay_home(project: Path, script: None) -> None:
    write(
        project, dict.fromkeys(["run.py", "unused.py", "conf/a.yaml", "kept.csv"], "x") | {".forgeignore": "!kept.csv"}
    )
    found = capture([], pin=False)
    assert own(found) == ["run.py"]
    assert found.files[mirrored(str(project / "conf/a.yaml"))] == Placeholder(1)


def test_secrets_and_ignored_files_of_a_package_stay_home(project: Path, script: None) -> None:
    sent = ["__init__.py", "conf/a.yaml", "kept.csv", "public.pem", "token.py", "tokenizer.json"]
    left = [".env", ".git/config", "conf/prod.env", "conf/secrets.yaml", "id_rsa", "tls.key", "a.csv", "patients/a"]
    left += ["secrets.prod.yaml", "credentials-dev.json", "terraform.tfstate.backup", "prod.env.bak", "service_key.txt"]
    left += ["run.log", "secrets/a.txt"]
    package = project / "parcel"
    write(package, dict.fromkeys([*sent, *left, "../outside"], "x"))
    write(project, {".gitignore": "*.csv\n!tls.key", ".forgeignore": "patients/\n!kept.csv\n!public.pem\n!.env"})
    write(package, {"account.json": "-----BEGIN PRIVATE KEY-----\n" + "A" * 64})
    for number, target in enumerate(["../outside", "..", ".", ".env", "patients/a", "missing"]):
        (package / f"link{number}").symlink_to(target)
    assert own(capture(["parcel"], pin=False)) == [f"parcel/{path}" for path in sent]


def test_ignored_module_stays_home_although_it_is_imported(project: Path) -> None:
    write(project, {"passphrases.py": "", ".forgeignore": "passphrases.py"})
    assert own(capture(["passphrases"], pin=False)) == []
    assert ".forgeignore" in _environment.fix_for_missing("passphrases")


def test_home_folder_is_never_a_project(project: Path, script: None, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("HOME", str(project))
    write(project, dict.fromkeys([".git/config", "diary.txt", "at_home.py"], ""))
    assert own(capture(["at_home"], pin=False)) == ["at_home.py"]


def test_changed_file_is_sent_with_the_next_job(project: Path, script: None) -> None:
    write(project, {"parcel/__init__.py": "", "parcel/scores.csv": "old"})
    first = capture(["parcel"], pin=False)
    assert capture(["parcel"], pin=False) is first
    write(project, {"parcel/scores.csv": "2"})
    found = capture(["parcel"], pin=False)
    assert found.files[mirrored(str(project / "parcel/scores.csv"))].contents == b"2"


def test_files_that_the_repository_excludes_stay_home(project: Path, script: None) -> None:
    write(project, {".git/info/exclude": "*.txt", ".gitignore": "!kept.txt"})
    write(project / "parcel", dict.fromkeys(["__init__.py", "kept.txt", "notes.txt"], ""))
    assert own(capture(["parcel"], pin=False)) == ["parcel/__init__.py", "parcel/kept.txt"]
