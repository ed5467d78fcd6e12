"""A script in a project with a `src` layout gets the same values from a hub as from direct calls."""

from __future__ import annotations

import os
import subprocess
import sys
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
    hub = client.options(packages=False)
    with hub.executor(1) as pool:
        pool.submit(read, "a.yaml").result()
        for name, text in [("a.yaml", "1"), ("a.yaml", "2"), ("new.json", "3")]:
            (ROOT / "conf" / name).write_text(text)
            assert hub.map(read, [name]) == [read(name)]
            assert pool.submit(read, "a.yaml").result() == read("a.yaml")
    first = hub.submit(worker).result()
    (ROOT / "run.log").write_text("progress")
    assert hub.submit(worker).result() == first
    hub.options(inputs="data/large", outputs="results/*").submit(measure).result()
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
