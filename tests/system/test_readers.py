"""Whatever reads a folder in a task gets what it gets locally, or the user is told.

With FORGE_FULL=1, the folder has 5,000 small files.
"""

import json
import os
import shutil
import subprocess
import sys

import pytest
from cluster import FORGE
from test_programs import has_namespaces, team  # noqa: F401

np, pd, xarray, zarr, _ = map(pytest.importorskip, ["numpy", "pandas", "xarray", "zarr", "pyarrow"])

SMALL_FILE_COUNT = 5000 if os.environ.get("FORGE_FULL") == "1" else 20
LARGE_VALUE_COUNT = 300_000

C_PROGRAM = r"""
#include <ftw.h>
#include <stdio.h>
static long sum;
static int add(const char *path, const struct stat *status, int kind) {
    if (kind == FTW_D) return 0;
    FILE *file = fopen(path, "rb");
    if (!file) return -1;
    for (int byte; (byte = getc(file)) != EOF;) sum += byte;
    return fclose(file);
}
int main(int count, char **arguments) {
    if (ftw(arguments[1], add, 8)) return perror(arguments[1]), 1;
    printf("%ld", sum);
}
"""

READERS = """
import glob, json, os, pathlib, subprocess, sys

def shell(script):
    return subprocess.check_output(script, shell=True, text=True)

def read(reader, data):
    if reader == "glob":
        return shell(f"cat {data}/parts/* | cksum")
    if reader == "find":
        return shell(f"find {data}/parts -type f | sort | xargs -r cat | cksum")
    if reader == "c":
        return shell(f"./sum {data}/parts")
    if reader == "walk":
        return sum(sum(pathlib.Path(top, name).read_bytes()) for top, _, names in os.walk(data) for name in names)
    if reader == "pandas":
        import pandas
        return int(pandas.read_parquet(f"{data}/parts").x.sum())
    if reader == "zarr":
        import zarr
        return int(zarr.open_array(f"{data}/store/x", mode="r")[:].sum())
    import xarray
    return int(xarray.open_zarr(f"{data}/store", chunks=None, consolidated=False).x.sum())

way, reader, data = sys.argv[1:]
if way == "direct":
    print(json.dumps(read(reader, data)))
else:
    import forge_hub
    forge_hub.Client._pins_packages = False
    hub = forge_hub.Client().options(workdir="." if way == "call-with-workdir" else None)
    print(json.dumps(hub.submit(read, reader, data).result()))
"""


@pytest.fixture(scope="module")
def study(tmp_path_factory):
    """A project with a Parquet data set and a Zarr store. Each has a large file, a Git-ignored one and small ones."""
    folder = tmp_path_factory.mktemp("study")
    (parts := folder / "data/parts").mkdir(parents=True)
    noise = np.random.default_rng(1).integers(1 << 40, size=LARGE_VALUE_COUNT)
    pd.DataFrame({"x": noise}).to_parquet(parts / "large.parquet")
    pd.DataFrame({"x": [7]}).to_parquet(parts / "ignored.parquet")
    for number in range(SMALL_FILE_COUNT):
        shutil.copy(parts / "ignored.parquet", parts / f"{number}.parquet")
    # Only the first chunk does not compress.
    values = np.concatenate([noise, np.ones(4 * LARGE_VALUE_COUNT, int)])
    encoding = {"x": {"chunks": [LARGE_VALUE_COUNT]}}
    xarray.Dataset({"x": ("i", values)}).to_zarr(folder / "data/store", encoding=encoding, consolidated=False)
    (folder / ".gitignore").write_text("ignored.parquet\n/data/store/x/c/1\n")
    (folder / "readers.py").write_text(READERS)
    subprocess.run("git init -q && cc -O -o sum -xc -", shell=True, input=C_PROGRAM.encode(), cwd=folder, check=True)
    return folder


def cells():
    readers = ["glob", "find", "c", "walk", "pandas", "zarr", "xarray"]
    ways = ["command", "call", "call-with-workdir"]
    every = [(reader, way, path) for reader in readers for way in ways for path in ("relative", "absolute")]
    return every if os.environ.get("FORGE_FULL") == "1" else every[::5]


@pytest.mark.parametrize("team", ["namespaces", "no-namespaces"], indirect=True)
@pytest.mark.parametrize("reader, way, path", cells())
def test_result_equals_the_local_one_or_the_user_is_told(team, study, reader, way, path):  # noqa: F811
    data = "data" if path == "relative" else str(study / "data")
    expected = json.loads(subprocess.check_output([sys.executable, "readers.py", "direct", reader, data], cwd=study))
    if way == "command":
        command = [FORGE, "run", "--workdir", ".", "--", sys.executable, "readers.py", "direct"]
    else:
        command = [sys.executable, "readers.py", way]
    done = team.run([*command, reader, data], cwd=study)

    if path == "absolute" and not has_namespaces(team):
        # A known limit: `os.walk` takes a folder that it cannot list for an empty one.
        assert reader == "walk" or str(study) in done.stderr
    elif way == "call":
        assert "Permission denied" in done.stderr
        assert done.returncode == 0 or "inputs" in done.stderr
    else:
        assert (done.stdout.strip(), done.stderr) == (json.dumps(expected), "")
