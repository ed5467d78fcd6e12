"""The ordinary programs and scripts in `tests/programs` work on a cluster as they do locally, without warnings.

They were written without knowledge of Forge. Never change them to suit it. FORGE_FULL=1 runs all, not every fifth.
"""

from __future__ import annotations

import hashlib
import os
import shutil
import stat
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest
from cluster import FORGE, ROOT, WAIT_SECONDS_MAX, Cluster
from software import agent_software

PROGRAMS = ROOT / "tests/programs"
STRIDE = 1 if os.environ.get("FORGE_FULL") == "1" else 5
#: Without namespaces or root, the sandbox denies `chmod`, which could reach the files of the agent's owner.
USES_CHMOD = {"chmod.sh", "generate.sh", "snapshot.py"}
_LAST_NAMESPACE = 'echo 1 > /proc/sys/user/max_user_namespaces; exec unshare --map-user=1000 --map-group=1000 "$@"'
#: Starts a program as an ordinary user in the last user namespace that may be created.
WITHOUT_NAMESPACES = ["unshare", "--map-root-user", "sh", "-ec", _LAST_NAMESPACE, "-"]


class ClusterWithoutNamespaces(Cluster):
    """Its agent is an ordinary user, and cannot create namespaces."""

    def launcher(self, name: str | None) -> list[str]:
        return WITHOUT_NAMESPACES if name == "a1" else []


class RootClusterWithoutNamespaces(Cluster):
    """Its agent is root, and cannot create namespaces, as in a container."""

    ENTER = """
        (while [ /proc/$$/ns/user -ef /proc/self/ns/user ]; do :; done
        for ids in uid gid; do awk '{print $1, $1, $3}' /proc/self/${ids}_map > /proc/$$/${ids}_map; done) &
        exec unshare --user sh -c 'until grep -q . /proc/self/gid_map; do :; done; exec "$@"' - "$@"
    """
    DENY = 'for limit in /proc/sys/user/max_*_namespaces; do echo 0 > $limit; done; exec "$@"'

    def launcher(self, name: str | None) -> list[str]:
        return ["sh", "-ec", self.ENTER, "-", "sh", "-ec", self.DENY, "-"] if name == "a1" else []


def has_namespaces(cluster: Cluster) -> bool:
    return bool({"sandbox-full", "sandbox-namespaces"} & set(agent_software(cluster)))


@pytest.fixture(scope="module", params=["namespaces", "no-namespaces", "root-without-namespaces"])
def team(_lab: Cluster, request: pytest.FixtureRequest) -> Iterator[Cluster]:
    wants_namespaces = request.param == "namespaces"
    wants_root = request.param.startswith("root")
    if has_namespaces(_lab) == wants_namespaces:
        yield _lab
    elif wants_namespaces:
        pytest.skip("this machine lacks namespaces")
    elif wants_root and os.geteuid() != 0:
        pytest.skip("this requires root")
    else:
        with RootClusterWithoutNamespaces() if wants_root else ClusterWithoutNamespaces() as started:
            started.start_team()
            started.add_agent()
            assert not has_namespaces(started)
            yield started


def cases(folder: str) -> list[str]:
    return sorted(f"{folder}/{path.name}" for path in (PROGRAMS / folder).iterdir() if path.is_file())[::STRIDE]


def copy_project(folder: Path, case: str) -> Path:
    """Copy the project to `folder`, with the case's file at its top."""
    shutil.copytree(PROGRAMS / "project", folder, ignore=shutil.ignore_patterns("__pycache__"))
    shutil.copy(PROGRAMS / case, folder)
    return folder


def describe(path: Path) -> str:
    if path.is_symlink():
        return f"link to {os.readlink(path)}"
    if path.is_dir():
        return "folder"
    kind = "executable" if path.stat().st_mode & stat.S_IXUSR else "file"
    contents = path.read_bytes()
    return f"{kind} {contents[:60]!r} {hashlib.sha256(contents).hexdigest()}"


def snapshot(folder: Path) -> dict[str, str]:
    paths = (path for path in folder.rglob("*") if not {"__pycache__", ".forge-backup"} & set(path.parts))
    return {str(path.relative_to(folder)): describe(path) for path in paths}


@pytest.mark.parametrize("case", cases("commands"))
def test_a_program_leaves_the_same_files_as_a_local_run(team: Cluster, tmp_path: Path, case: str) -> None:
    local, remote = (copy_project(tmp_path / side, case) for side in ("local", "remote"))
    name = Path(case).name
    command = ["python3", name] if name.endswith(".py") else [f"./{name}"]
    done = team.run(command, cwd=local, timeout=WAIT_SECONDS_MAX)
    assert done.returncode == 0, done.stderr

    done = team.run([FORGE, "run", "--workdir", ".", "--", *command], cwd=remote, timeout=WAIT_SECONDS_MAX)
    is_root = os.geteuid() == 0 and not isinstance(team, ClusterWithoutNamespaces)
    if name in USES_CHMOD and not (is_root or has_namespaces(team)):
        assert done.returncode != 0
        assert "unless it runs as root, chmod" in done.stderr
        return
    assert done.returncode == 0, done.stderr
    assert "warning:" not in done.stdout + done.stderr
    assert snapshot(remote) == snapshot(local)


@pytest.mark.parametrize("place", ["script", "command"])
def test_job_that_names_its_folder_runs_only_where_that_path_exists(team: Cluster, tmp_path: Path, place: str) -> None:
    (tmp_path / "data").mkdir()
    (tmp_path / "data/a.csv").touch()
    script = f"find {tmp_path}/data -name '*.csv' 2> /dev/null | wc -l"
    command = ["sh", "-c", script]
    if place == "script":
        (tmp_path / "count.sh").write_text(script)
        command = ["sh", "count.sh"]
    done = team.run([FORGE, "run", "--workdir", ".", "--", *command], cwd=tmp_path, timeout=WAIT_SECONDS_MAX)
    if has_namespaces(team):
        assert (done.returncode, done.stdout) == (0, "1\n"), done.stderr
    else:
        assert done.returncode != 0
        assert "use a relative path" in done.stderr


@pytest.mark.parametrize("case", cases("scripts"))
def test_a_script_succeeds_without_warnings(_lab: Cluster, tmp_path: Path, case: str) -> None:
    folder = copy_project(tmp_path / "project", case)
    # The agent shares this interpreter, so it need not download packages.
    (site := tmp_path / "site").mkdir()
    (site / "sitecustomize.py").write_text("import forge_hub\nforge_hub.Client._pins_packages = False\n")
    variables = {"PYTHONPATH": f"{site}:{_lab.variables['PYTHONPATH']}", "PYTHONWARNINGS": ""}
    done = _lab.run([sys.executable, Path(case).name], variables, cwd=folder, timeout=WAIT_SECONDS_MAX)
    assert done.returncode == 0, done.stderr
    assert "ForgeWarning" not in done.stderr, done.stderr
