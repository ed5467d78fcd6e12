#!/usr/bin/env python3
"""Record what a corpus of batch scripts does under some sbatch, and compare two recordings.

sources.tsv lists the cases. Each CORPUS/cases/NAME is copied to ~/NAME, where its setup.sh and
submit.sh run. Recording ERASES /srv/site, except apps, modulefiles and the home's hidden entries.
"""
import argparse
import csv
import json
import os
import re
import shutil
import socket
import subprocess
import sys
import tempfile
import time
from pathlib import Path

SITE, HOME = Path("/srv/site"), Path.home()
TIMEOUT = 120  # seconds, for each shell and for a case's jobs
SAME_MIN = {"script": 27, "wrapper": 4}
# What the submission itself prints and returns. A difference there is listed, but is not one of files.
TERMINAL = {"(exit)", "(stdout)", "(stderr)"}
# Runs the next sbatch on PATH, and keeps a copy of what it prints.
SHIM = '#!/bin/bash\nset -o pipefail\n"$(type -ap sbatch | grep -vxFm1 "$0")" "$@" | tee -a "$0.log"\n'
PLACEHOLDERS = {
    r"(?m)^/\S+(?=: (line )?\d+: )": "<SCRIPT>",  # the spooled script, in the shell's error messages
    r"(?m)^ *\d+ .* (PD|CF|R|CG) +\d+:\d\d .*$": "<SQUEUE ROW>",  # state and order are a race
    r"\w{3} \w{3} +\d+ \d\d:\d\d:\d\d \w+ \d{4}|\d{4}-\d\d-\d\d": "<DATE>",
    r"\d+:\d\d:\d\d|\d+m\d+\.\d+s": "<TIME>",
    rf"\b(localhost|{re.escape(socket.gethostname())})\b": "<HOST>",
    r"\b[0-9a-f]{32}\b": "<HASH>",  # a stub's record may hold a job ID
    r"\d{6,}": "<JOB>",
}


def mutable(folder=SITE):
    """Yield every path that belongs to the current case, children before their parents."""
    for path in sorted(folder.iterdir()):
        if path in (SITE / "apps", SITE / "modulefiles") or (folder == HOME and path.name.startswith(".")):
            continue
        if path.is_dir() and not path.is_symlink():
            yield from mutable(path)
        if not HOME.is_relative_to(path):
            yield path


def snapshot():
    files = (path for path in mutable() if path.is_file() and not path.name.startswith(".forge-disk"))
    return {str(path.relative_to(SITE)): path.read_text(errors="replace") for path in files}


def mask(text, ids):
    """Replace whatever varies from run to run."""
    for pattern, placeholder in PLACEHOLDERS.items():
        text = re.sub(pattern, placeholder, text)
    return re.sub(r"\d+", lambda number: "<JOB>" if number[0] in ids else number[0], text)


def masked(files, ids):
    """Mask {name: [contents]}. Files whose names become equal share a sorted list."""
    merged = {}
    for name, texts in files.items():
        merged.setdefault(mask(name, ids), []).extend(mask(text, ids) for text in texts)
    return {name: sorted(texts) for name, texts in merged.items()}


def run_case(case, bin_dir, idle):
    """Run one case on a clean site, and return its status, job IDs and output."""
    for path in mutable():
        if path.is_dir() and not path.is_symlink():
            path.rmdir()
        else:
            path.unlink()
    cwd = shutil.copytree(case, HOME / case.name)
    with tempfile.TemporaryDirectory() as tmp:
        shim, log = Path(tmp, "sbatch"), Path(tmp, "sbatch.log")
        shim.write_text(SHIM)
        shim.chmod(0o755)
        log.touch()
        env = {**os.environ, "CORPUS_PATH": f"{tmp}:{bin_dir.resolve()}" if bin_dir else tmp}

        def shell(command):
            return subprocess.run(["timeout", str(TIMEOUT), "bash", "-lc", f"PATH=$CORPUS_PATH:$PATH; {command}"],
                                  cwd=cwd, env=env, stdin=subprocess.DEVNULL, capture_output=True, text=True)

        shell(". ./setup.sh").check_returncode()
        before = snapshot()
        submit = shell(". ./submit.sh")
        deadline = time.monotonic() + TIMEOUT
        while (busy := shell(idle).returncode != 0) and time.monotonic() < deadline:
            time.sleep(1)
        ids = re.findall(r"(?m)^(?:Submitted batch job )?(\d+)", log.read_text())
    files = {name: [text] for name, text in snapshot().items() if before.get(name) != text}
    files |= {"(stdout)": [submit.stdout], "(stderr)": [submit.stderr]}
    return {"exit": submit.returncode, "timed_out": busy, "ids": ids, "files": masked(files, ids)}


def record(args, kinds):
    if os.getuid() == 0 or not HOME.is_relative_to(SITE):
        sys.exit(f"record needs an ordinary user whose home is under {SITE}")
    results = {}
    for name in args.only or kinds:
        result = results[name] = run_case(args.corpus / "cases" / name, args.bin, args.idle)
        print(f"{name}: exit {result['exit']}" + (", timed out" if result["timed_out"] else ""), flush=True)
        args.out.write_text(json.dumps(results, indent=1, sort_keys=True) + "\n")


def differences(a, b):
    """Name what differs. A short job ID also masks innocent numbers, so each side gets the other's mask too."""
    if not (a and b):
        return ["not recorded"]
    left, right = masked(a["files"], b["ids"]), masked(b["files"], a["ids"])
    status = [f"({key})" for key in ("exit", "timed_out") if a[key] != b[key]]
    return status + [name for name in sorted(left | right) if left.get(name) != right.get(name)]


def diff(args, kinds):
    a, b = (json.loads(path.read_text()) for path in args.recordings)
    found = {name: differences(a.get(name), b.get(name)) for name in kinds}
    for name, files in found.items():
        print(f"{name}: {', '.join(files) or 'same'}")
    is_short = False
    for kind, count_min in SAME_MIN.items():
        same = [TERMINAL.issuperset(found[name]) for name in kinds if kinds[name] == kind]
        print(f"{kind}s: {sum(same)} of {len(same)} leave the same files")
        is_short |= sum(same) < count_min
    return int(is_short)


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("corpus", type=Path)
    commands = parser.add_subparsers(dest="command", required=True)
    recorder = commands.add_parser("record", help="run the cases and store what they did")
    recorder.add_argument("out", type=Path)
    recorder.add_argument("--bin", type=Path, metavar="DIR", help="a folder to put first on PATH")
    recorder.add_argument("--idle", metavar="CMD", default='jobs=$(squeue -h) && [ -z "$jobs" ]',
                          help="a shell command that succeeds once no job is left")
    recorder.add_argument("--only", nargs="+", metavar="NAME")
    commands.add_parser("diff", help="compare two recordings").add_argument("recordings", nargs=2, type=Path)
    args = parser.parse_args()
    with open(Path(__file__).with_name("sources.tsv")) as sources:
        kinds = {row["name"]: row["kind"] for row in csv.DictReader(sources, delimiter="\t")}
    return record(args, kinds) if args.command == "record" else diff(args, kinds)


if __name__ == "__main__":
    sys.exit(main())
