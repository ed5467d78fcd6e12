"""Runs the scripts on real Slurm, and rewrites `recorded.json`. See the README."""

from __future__ import annotations

import json
import re
import shutil
import subprocess
from pathlib import Path

HERE = Path(__file__).resolve().parent
# The rig numbers its jobs from 770000, so that their IDs cannot be mistaken for other numbers.
JOB_ID = r"770\d{3}"


def prepare(script: str, folder: Path) -> None:
    """Fill `folder` with a script and the files that it works on."""
    shutil.copytree(HERE / "folder", folder, dirs_exist_ok=True)
    shutil.copy(HERE / "scripts" / script, folder)


def changes(folder: Path, job_id: str) -> list[list[str]]:
    """Return the path and text of each new or changed file, with JOB in place of the pattern `job_id`."""
    files = []
    for path in folder.rglob("*"):
        if path.is_dir() or path.suffix in (".sbatch", ".pyc") or path.name.startswith(".forge-disk"):
            continue
        name = str(path.relative_to(folder))
        text = path.read_text()
        original = HERE / "folder" / name
        if not original.exists() or original.read_text() != text:
            files.append([re.sub(job_id, "JOB", name), re.sub(job_id, "JOB", text)])
    return sorted(files)


def main() -> None:
    recorded = {}
    for script in sorted((HERE / "scripts").iterdir()):
        folder = Path(script.stem)
        prepare(script.name, folder)
        done = subprocess.run(["sbatch", "--wait", script.name], cwd=folder, check=False, timeout=300)
        recorded[script.name] = {"succeeded": done.returncode == 0, "files": changes(folder, JOB_ID)}
    (HERE / "recorded.json").write_text(json.dumps(recorded, indent=2) + "\n")


if __name__ == "__main__":
    main()
