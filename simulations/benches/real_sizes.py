"""Runs the scripts in `sizes/`, each on a new cluster, and checks that node and agent stay under 1 GiB.

    FORGE=target/dist/forge python real_sizes.py [KIND...]

Requires Linux, NumPy, SciPy, netCDF4, ffmpeg and 25 GB of disk space. Prints one JSON line per script.
"""

import json
import pathlib
import subprocess
import sys
import time

from rig import cluster, cpu_seconds, peak_bytes, resident_bytes

MEMORY_BYTES_MAX = 1 << 30

failed = False
for script in sorted((pathlib.Path(__file__).resolve().parent / "sizes").glob("*.py")):
    if sys.argv[1:] and script.stem not in sys.argv[1:]:
        continue
    with cluster() as processes:
        started, peaks = time.monotonic(), [0, 0]
        run = subprocess.Popen([sys.executable, script], stdout=sys.stderr)
        while run.poll() is None:
            # The kernel records a peak only per process, so the sum with the agent's runners is sampled.
            peaks = [max(peak, peak_bytes(pid), resident_bytes(pid)) for peak, pid in zip(peaks, processes)]
            time.sleep(0.2)
        figures = {"kind": script.stem, "passed": run.returncode == 0 and max(peaks) < MEMORY_BYTES_MAX}
        figures["seconds"] = round(time.monotonic() - started)
        for name, pid, peak in zip(("hub", "agent"), processes, peaks):
            figures |= {f"{name}_cpu_s": round(cpu_seconds(pid), 1), f"{name}_peak_mib": peak >> 20}
    print(json.dumps(figures), flush=True)
    failed |= not figures["passed"]
sys.exit(failed)
