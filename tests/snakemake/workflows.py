"""Compares Snakemake's tutorial and a sample of its test workflows on a hub with local runs. See README.md."""

import argparse
import contextlib
import json
import os
import random
import re
import shutil
import subprocess
import sys
import tempfile
import textwrap
from pathlib import Path

from cluster import Cluster

#: The share of the drawn workflows that must give the expected files.
PASSING_PERCENT_MIN = 95
EXPECTED = "expected-results"
#: SIGINT makes Snakemake cancel its jobs.
LOCAL = "timeout -s INT -k 10 120 snakemake --scheduler greedy --cores 2"
REMOTE = "timeout -s INT -k 20 900 snakemake --scheduler greedy --cores 2 --executor forge --jobs 2 --max-threads 2"


def run(command, source, folder, variables=None):
    """Run a fresh copy of a workflow, without its expected results, and return whether Snakemake succeeded."""
    if folder.exists():
        subprocess.run(["chmod", "-R", "u+w", folder], check=True)
        shutil.rmtree(folder)
    shutil.copytree(source, folder, symlinks=True, ignore=shutil.ignore_patterns(EXPECTED))
    with open(f"{folder}.log", "wb") as log:
        done = subprocess.run(command.split(), cwd=folder, env=variables, input=b"", stdout=log, stderr=log)
    return done.returncode == 0


def files(folder):
    paths = (path.relative_to(folder) for path in folder.rglob("*") if path.is_file())
    return {path for path in paths if not {".snakemake", "__pycache__", ".gitignore", ".gitkeep"} & set(path.parts)}


def differences(expected, folder):
    """Return the expected files that are missing or differ. Like Snakemake's tests, it ignores surrounding space."""

    def contents(path):
        return path.read_bytes().strip() if path.is_file() else None

    return {path for path in files(expected) if contents(expected / path) != contents(folder / path)}


def passes_locally(source, work):
    verdict = work / "local" / f"{source.name}.json"
    if not verdict.exists():
        folder = work / "local" / source.name
        verdict.write_text(json.dumps(run(LOCAL, source, folder) and not differences(source / EXPECTED, folder)))
    return json.loads(verdict.read_text())


def draw(source, work, seed, count):
    """Return the first workflows that pass locally, in an order that depends only on the seed and the source."""
    candidates = sorted(path.parent for path in source.glob("tests/*/Snakefile") if files(path.parent / EXPECTED))
    random.Random(seed).shuffle(candidates)
    drawn = []
    for candidate in candidates:
        if passes_locally(candidate, work):
            drawn.append(candidate)
        if len(drawn) == count:
            return drawn
    sys.exit(f"only {len(drawn)} of {len(candidates)} workflows pass locally; see {work}/local")


def tutorial(source, work):
    """Return a folder with the tutorial's code, simulated reads, and the alignments and calls of a local run."""
    folder = work / "tutorial"
    if (folder / EXPECTED).exists():
        return folder
    page = (source / "docs/tutorial/basics.rst").read_text()
    blocks = [textwrap.dedent(block) for block in re.findall(r"\.\. code:: python\n((?:\n| .*\n)+)", page)]
    for name in ("scripts", "data/samples"):
        (folder / name).mkdir(parents=True, exist_ok=True)
    (folder / "Snakefile").write_text(blocks[-1])
    (folder / "scripts/plot-quals.py").write_text(next(block for block in blocks if "VariantFile" in block))
    (folder / "data/genome.fa").write_text(f">I\n{''.join(random.Random(0).choices('ACGT', k=50_000))}\n")
    simulate = """bwa index genome.fa
        wgsim -S 1 -N 5000 genome.fa samples/A.fastq /dev/null
        wgsim -S 2 -N 5000 genome.fa samples/B.fastq /dev/null"""
    subprocess.run(["sh", "-ec", simulate], cwd=folder / "data", check=True, capture_output=True)
    if not run(LOCAL, folder, work / "local/tutorial"):
        sys.exit(f"the tutorial fails locally; see {work}/local/tutorial.log")
    remove_date(work / "local/tutorial")
    # The plot has random IDs, so only its presence is checked.
    shutil.copytree(work / "local/tutorial", folder / EXPECTED, ignore=shutil.ignore_patterns("plots"))
    return folder


def remove_date(folder):
    calls = folder / "calls/all.vcf"
    calls.write_text(re.sub("; Date=.*", "", calls.read_text()))


def judge(source, work, lab, command=REMOTE):
    """Run a workflow on the hub, and return `same`, `error`, or `wrong` if it succeeded with other files."""
    folder = work / "forge" / source.name
    if not run(command, source, folder, lab.variables):
        print(f"error  {source.name}")
        print(textwrap.indent(Path(f"{folder}.log").read_text(errors="replace")[-1500:], " " * 7))
        return "error"
    if source.name == "tutorial":
        remove_date(folder)
    wrong = differences(source / EXPECTED, folder) | (files(work / "local" / source.name) ^ files(folder))
    verdict = "wrong" if wrong else "same"
    print(f"{verdict:6} {source.name}", *sorted(wrong))
    return verdict


def main(stack):
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("source", type=Path, help="a checkout of Snakemake")
    parser.add_argument("--seed", type=int, default=61)
    parser.add_argument("--count", type=int, default=40)
    parser.add_argument("--work", type=Path, help="keep the runs in this folder, and reuse the local ones")
    parser.add_argument("--draw", action="store_true", help="only list the sample")
    parser.add_argument("--only", nargs="+", metavar="NAME", help="run these workflows, which must all pass")
    options = parser.parse_args()
    scratch = Path(stack.enter_context(tempfile.TemporaryDirectory()))
    work = (options.work or scratch / "work").absolute()
    if any((folder / ".git").exists() for folder in (work, *work.parents)):
        sys.exit(f"{work} is in a Git repository; choose another folder with --work")
    os.environ["XDG_CACHE_HOME"] = str(scratch / "cache")

    if options.only:
        sources = [options.source / "tests" / name for name in options.only if name != "tutorial"]
        if failing := [source.name for source in sources if not passes_locally(source, work)]:
            sys.exit(f"these workflows fail locally: {' '.join(failing)}")
    else:
        sources = draw(options.source, work, options.seed, options.count)
    if options.draw:
        print(*(source.name for source in sources), sep="\n")
        return True

    lab = stack.enter_context(Cluster(scratch))
    lab.start_team()
    lab.add_agent()
    skips_tutorial = options.only and "tutorial" not in options.only
    tutorial_passes = skips_tutorial or judge(tutorial(options.source, work), work, lab) == "same"
    verdicts = [judge(source, work, lab) for source in sources]
    same_by_default = verdicts.count("same")
    for number, source in enumerate(sources):
        if verdicts[number] == "error" and ": ignored" in (work / f"local/{source.name}.log").read_text():
            print(f"repeating {source.name} without its software, which the local run has ignored")
            verdicts[number] = judge(source, work, lab, f"{REMOTE} --forge-ignore-software")
    counts = {verdict: verdicts.count(verdict) for verdict in ("same", "error", "wrong")}
    print(json.dumps({"seed": options.seed, **counts, "same_by_default": same_by_default}))
    percent_min = 100 if options.only else PASSING_PERCENT_MIN
    return tutorial_passes and not counts["wrong"] and 100 * counts["same"] >= percent_min * len(sources)


if __name__ == "__main__":
    with contextlib.ExitStack() as resources:
        sys.exit(0 if main(resources) else 1)
