"""What is shipped and pinned for a pickle. No hub is involved."""

from __future__ import annotations

import importlib
import io
import json
import os
import subprocess
import sys
from collections.abc import Iterator
from importlib import metadata
from pathlib import Path
from typing import Any

import pytest

from forge_hub import ForgeWarning, InvalidRequestError
from forge_hub.project import _environment
from forge_hub.project._environment import Environment, RecordingPickler, capture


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
    return [path for path in environment.files if not path.startswith("cloudpickle/")]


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

    write(tmp_path / "worker", {path: contents.decode() for path, contents in environment.files.items()})
    call = [sys.executable, "-E", "-S", "-c", "import pickle, sys; print(pickle.load(sys.stdin.buffer)(6))"]
    assert subprocess.run(call, input=pickled, cwd=tmp_path / "worker", stdout=subprocess.PIPE).stdout == b"43\n"


def test_closure_with_a_relative_import_ships_its_package(project: Path) -> None:
    source = "def make():\n def inner():\n  from .other import x\n return inner"
    write(project, {"closures/__init__.py": source, "closures/other.py": "", "other.py": ""})
    assert own(needs(importlib.import_module("closures").make())[1]) == ["closures/__init__.py", "closures/other.py"]


def test_edit_is_seen_although_size_and_timestamp_are_unchanged(project: Path) -> None:
    for text in ("x = 1", "x = 2"):
        write(project, {"edited.py": text})
        os.utime(project / "edited.py", (1, 1))
        assert capture(["edited"], pin=False).files["edited.py"] == text.encode()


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


def test_distribution_from_a_path_is_shipped_instead_of_pinned(project: Path) -> None:
    install(project, "private", "0.1", "built", **{"direct_url.json": "{}"})
    install(project, "built", "3.0", **{"direct_url.json": "{}", "INSTALLER": "conda\n"})
    environment = capture(["private_module"], pin=True)
    assert own(environment) == ["private-0.1.dist-info/METADATA", "private_module.py"]
    assert environment.packages == ["built==3.0"]


def test_arguments_and_ufuncs_pin_their_packages() -> None:
    numpy, special = pytest.importorskip("numpy"), pytest.importorskip("scipy.special")
    assert needs([numpy.ones(3)])[1].packages == [f"numpy=={numpy.__version__}"]
    assert f"scipy=={metadata.version('scipy')}" in needs(special.erf)[1].packages


def test_this_package_is_shipped_without_its_optional_dependencies() -> None:
    environment = capture(["forge_hub"], pin=True)
    assert "forge_hub/__init__.py" in environment.files
    pinned = {pin.partition("==")[0] for pin in environment.packages}
    assert pinned & {"blake3", "forge-hub", "joblib", "numpy", "tqdm", "urllib3"} == {"blake3", "tqdm", "urllib3"}


def test_large_files_are_reported(project: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    write(project, {"heavy/__init__.py": "#" * 2000, "heavy/weights.bin": "0" * (2 << 20)})
    with pytest.warns(ForgeWarning, match=r"weights\.bin is not shipped"):
        assert own(capture(["heavy"], pin=False)) == ["heavy/__init__.py"]
    (project / "heavy/weights.bin").unlink()
    monkeypatch.setattr(_environment, "BYTES_MAX", 1000)
    with pytest.raises(InvalidRequestError, match="with `heavy`"):
        capture(["heavy"], pin=False)


def test_editable_package_finds_its_version_on_a_worker(project: Path, tmp_path: Path) -> None:
    origin = json.dumps({"url": project.as_uri(), "dir_info": {"editable": True}})
    install(project, "tides", "1.2", **{"direct_url.json": origin})
    write(project, {"sea/__init__.py": "from importlib.metadata import version\nprint(version('tides'))"})
    write(tmp_path / "worker", {path: text.decode() for path, text in capture(["sea"], pin=True).files.items()})
    assert subprocess.check_output([sys.executable, "-S", "-c", "import sea"], cwd=tmp_path / "worker") == b"1.2\n"


def test_optional_dependencies_are_pinned_once_they_are_loaded(project: Path) -> None:
    install(project, "frames", "1", "stats; extra == 'fast'", "plots; extra == 'plot'", 'checks; extra == "test"')
    for name in ("stats", "plots", "checks"):
        install(project, name, "2")
    for name in ("stats_module", "checks_module"):
        importlib.import_module(name)
    assert capture(["frames_module"], pin=True).packages == ["frames==1", "stats==2"]
    assert _environment.fix_for_missing("plots_module") == "add `packages=['plots==2']`"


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
