"""Ordinary programs under `--verify standard`, on two machines of one CPU class and a third of another.

FORGE_FULL=1 runs all 22.
"""

from __future__ import annotations

import dataclasses
import os
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
from cluster import Cluster, wait_until

import forge_hub

OLD_CPU = "env OPENBLAS_CORETYPE=Nehalem NPY_DISABLE_CPU_FEATURES=AVX2,FMA3,AVX512F,AVX512_SKX,X86_V3,X86_V4"
MACHINES = {"new1": "--cpu-class avx2", "new2": "--cpu-class avx2", "old": f"--cpu-class sse2 --launcher '{OLD_CPU}'"}

MATRIX = "import numpy, sys; a = numpy.random.default_rng(int(sys.argv[1])).random((300, 300)); "
FRAME = MATRIX + "import pandas; frame = pandas.DataFrame(a[:, :3]).groupby(a[:, 3] > 0.5).mean(); "
PLOT = MATRIX + "from matplotlib import pyplot; pyplot.plot(a[0]); "
#: Each gets its seed as an argument. A file named `out.*` is declared as an output.
COMMANDS = {
    "sum.py": "print(sum(1 / n for n in range(1, 1000)))",
    "compressed.py": MATRIX + "numpy.savez_compressed('out.npz', a)",
    "table.py": FRAME + "frame.to_csv('out.csv')",
    "png.py": PLOT + "pyplot.savefig('out.png')",
    "hdf5.py": MATRIX + "import xarray; xarray.DataArray(a).to_netcdf('out.nc', engine='netcdf4')",
    "libm.sh": """echo 'int main(int n, char **v) { printf("%a", sin(exp(*v[1]))); }' > main.c
cc -include math.h -include stdio.h main.c -lm -o main && ./main $1""",
    "product.py": MATRIX + "numpy.save('out.npy', a @ a)",
    "singular_values.py": MATRIX + "print(numpy.linalg.svd(a, compute_uv=False).tolist())",
    "exponential.py": MATRIX + "numpy.save('out.npy', numpy.exp(a))",
    "lorenz.py": f"""{MATRIX}from scipy.integrate import solve_ivp
slope = lambda t, p: [10 * (p[1] - p[0]), p[0] * (28 - p[2]) - p[1], p[0] * p[1] - 8 / 3 * p[2]]
print(solve_ivp(slope, (0, 50), a[0, :3]).y[:, -1])""",
    "regression.py": f"""{MATRIX}from sklearn.linear_model import LogisticRegression
print(LogisticRegression().fit(a, a[:, 0] > 0.5).coef_.tolist())""",
    "joined.py": """import glob, pathlib
for name in "abcdef":
    pathlib.Path(name + ".part").write_text(name)
pathlib.Path("out.txt").write_text("".join(open(path).read() for path in glob.glob("*.part")))""",
    "elapsed.sh": "start=$(date +%s%N); seq $1 > out.txt; echo $(($(date +%s%N) - start)) ns",
    "job.sbatch": "#!/bin/sh\n#SBATCH --array=1-3\ndate +%T.%N; echo 42 > out.$SLURM_ARRAY_TASK_ID",
    "pdf.py": PLOT + "pyplot.savefig('out.pdf')",
    "zipped_table.py": FRAME + "frame.to_csv('out.csv.gz')",
    "archive.sh": "seq $1 > numbers; tar czf out.tgz numbers",
}
#: The programs whose results have times in them, and what then differs.
TIMED = {"zipped_table.py": "out.csv.gz", "archive.sh": "out.tgz", "cross_validation": "value"}


def functions() -> dict[str, Any]:
    """Return the Python calls. They are local so that they are sent without this module."""

    @dataclasses.dataclass
    class Sample:
        seed: int

    def observations(seed: int) -> Any:
        import numpy

        features = numpy.random.default_rng(seed).random((300, 20))
        return features, features.sum(axis=1)

    def labels(seed: int) -> Any:
        return set("abcdefgh"), Sample(seed)

    def frame(seed: int) -> Any:
        import pandas

        return pandas.DataFrame(observations(seed)[0])

    def forest(seed: int) -> Any:
        from sklearn.ensemble import RandomForestRegressor

        return RandomForestRegressor(3, random_state=seed).fit(*observations(seed))

    def least_squares(seed: int) -> Any:
        import numpy

        return numpy.linalg.lstsq(*observations(seed))

    def cross_validation(seed: int) -> Any:
        from sklearn import linear_model, model_selection

        return model_selection.cross_validate(linear_model.Ridge(), *observations(seed))

    return {function.__name__: function for function in (labels, frame, forest, least_squares, cross_validation)}


PROGRAMS = ["product.py", "elapsed.sh", "job.sbatch"]
if os.environ.get("FORGE_FULL") == "1":
    PROGRAMS = [*COMMANDS, *functions()]


@pytest.fixture(scope="module")
def fleet() -> Iterator[Cluster]:
    with Cluster() as started:
        started.start_team()
        for name, options in MACHINES.items():
            started.add_agent(name, f"--hostname {name} --software {name} {options}", cpus=1)
            started.forge(f"run --name unchecked-{name} --software {name} -- echo 42")
        yield started


def submit(fleet: Cluster, name: str) -> str:
    """Start three tasks of a program, and return their job's ID."""
    if name not in COMMANDS:
        client = fleet.enter_context(forge_hub.Client(fleet.urls["n1"], fleet.admin_key, fleet.ca))
        client._pins_packages = False
        return client.options(verify="standard").map_async(functions()[name], range(3)).id
    Path(name).write_text(COMMANDS[name])
    options = "--verify standard --detach"
    if name.endswith(".sbatch"):
        return fleet.json(f"sbatch {name} -- --workdir . {options}")["id"]
    if "out." in COMMANDS[name]:
        options += " --output 'out.*'"
    interpreter = "python3" if name.endswith(".py") else "sh"
    return fleet.json(f"run {options} --each n=1..3 --input {name} -- {interpreter} {name} {{n}}")["id"]


@pytest.mark.parametrize("name", PROGRAMS)
def test_program_is_confirmed_or_says_what_differed(
    fleet: Cluster, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, name: str
) -> None:
    monkeypatch.chdir(tmp_path)
    path = f"/v1/jobs/{submit(fleet, name)}"
    wait_until(lambda: fleet.get(path)["state"] in ("succeeded", "failed"), "the job to end", seconds=300)
    job = fleet.get(path)
    disputes = fleet.get(f"{path}/disputes")["data"]
    differences = {each["name"] or each["product"] for dispute in disputes for each in dispute["differences"]}

    # Copies that run within one second can have the same times.
    if name in TIMED and disputes:
        assert differences == {TIMED[name]}
    else:
        assert (job["state"], disputes) == ("succeeded", []), job
        assert job["result"]["verification"]["spot_checked"] > 0
    for machine in MACHINES:
        assert not fleet.json(f"job show unchecked-{machine}")["result"].get("recalled_index")
