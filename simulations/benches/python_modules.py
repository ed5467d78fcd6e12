"""The client's CPU time for an executor's `submit`, beside 200 modules that the call can or cannot reach.

    FORGE=target/dist/forge python simulations/benches/python_modules.py

Needs the client's dependencies, and prints NDJSON.
"""

import importlib
import json
import sys
import tempfile
import time
from pathlib import Path

sys.path.insert(0, str(Path(__file__).resolve().parents[2] / "hub/python"))
import forge_hub

MODULE = "import logging\nlog = logging.getLogger(__name__)\nCOLUMNS = ['a', 'b']\nOPTIONS = {'x': 1}\n" + "".join(
    f"def step{n}(x):\n    return x + {n}\n" for n in range(15)
)
RATIO_MAX = 1.5


def submit_ms(hub, function, count):
    with hub.executor() as pool:
        pool.submit(function, 0).result()
        start = time.thread_time()
        futures = [pool.submit(function, n) for n in range(count)]
        seconds = time.thread_time() - start
        assert [future.result() for future in futures] == list(range(count))
    return 1000 * seconds / count


with tempfile.TemporaryDirectory() as folder, forge_hub.local(cpus=1) as hub:
    names = [f"part{n}" for n in range(200)]
    for name in names:
        Path(folder, f"{name}.py").write_text(MODULE)
    Path(folder, "whole.py").write_text(f"import {', '.join(names)}\ndef same(x): return x")
    sys.path.insert(0, folder)
    alone_ms = submit_ms(hub, abs, 5000)
    whole = importlib.import_module("whole")
    figures = {"alone_ms": alone_ms, "unreachable_ms": submit_ms(hub, abs, 5000)}
    figures["reachable_ms"] = submit_ms(hub, whole.same, 100)
    ratio = figures["unreachable_ms"] / alone_ms
    print(json.dumps({"bench": "modules", **figures, "ratio": ratio, "met": ratio <= RATIO_MAX}))
