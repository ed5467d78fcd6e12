"""Sample data: jobs of every kind and state, two projects, and agents at every trust level."""

import itertools
import math
import pathlib
import pickle
import shutil
import struct
import subprocess
import sys

from samples import netcdf, npy

DATA = pathlib.Path(__file__).parent.parent / "oracles" / "data"
CLIENT = ["jobs:read", "jobs:write", "blobs", "ledger:read"]
# Spot-checks every result.
CHECKED = {"mode": "critical"}
# A parameter study in which one task exits with an error and one sleeps beyond its time limit.
STUDY = """case {method}.{n} in newton.3) echo 'ValueError: <b>singular</b> matrix' >&2; exit 3;; secant.7) sleep 60;; esac
echo 'fitting {method}'; echo {n} > fit.txt; m={method}; echo '{"loss": '$((${#m} * 100 / {n} - {task}))', "note": "ok"}'"""


def populate(hub):
    """Creates the sample data in the hub."""
    hub.client_key = hub.call("POST", "/v1/keys", {"label": "desk", "scopes": CLIENT, "project": hub.project})["key"]
    matrix = {"A": hub.upload(npy(60, 40, lambda i, j: (i * j) % 7 - 3)), "B": hub.upload(npy(40, 50, lambda i, j: i - j))}
    tracks, exposure = ((DATA / f"cat_model_{name}.csv").read_bytes() for name in ("tracks", "exposure"))
    waves = netcdf(range(30, 75, 5), range(-20, 45, 5), range(24), lambda t, y, x: math.sin(t + x / 20) + math.cos(t) * y / 50)
    call = {"spot": 100, "strike": 105, "rate": 0.03, "volatility": 0.2, "maturity": 1, "option": "call"}
    option = {"model": "european", "params": call, "samples": 400_000, "seed": 1, "quantiles": [0.5, 0.9, 0.99]}
    option["hist"] = {"edges": [5 * edge for edge in range(21)]}
    storms = {"tracks": hub.upload(tracks), "tracks_format": "csv", "exposure": hub.upload(exposure), "members": 20, "dt_h": 1,
              "vulnerability": {"kind": "analytic", "v_threshold": 25.7, "v_half": 74.7}, "years": 30, "seed": 1,
              "years_simulated": 10_000, "return_periods": [10, 50, 100, 200, 500]}
    climate = {"members": [hub.upload(waves)], "layout": "netcdf", "var": "t", "lat": "from_file", "weights": "sqrt_cos_lat",
               "modes": 2, "mask": "fill", "outputs": ["eigenvalues", "eofs", "pcs"]}
    # The first jobs' earnings can be paid out at once, and those of later ones are held.
    hub.call("PATCH", "/v1/verification", {"holding_days": 0}, hub.admin_key)
    done = [
        hub.submit("call-105", "monte_carlo", option, labels={"team": "desk", "run": "7"}, verify=CHECKED, shard_cells=40_000),
        hub.submit("product", "blas", {"op": "gemm", "dtype": "f64", **matrix}),
        hub.submit("andrew", "cat_model", storms, labels={"team": "ocean"}),
        hub.submit("sea-surface", "climate_pca", climate, labels={"team": "ocean"}),
        hub.submit("many-shards", "null", {"shards": 200, "sleep_us": 1000}, verify=CHECKED),
    ]
    if shutil.which("ffmpeg"):
        clip = hub.folder / "video.mp4"
        source = ["-f", "lavfi", "-i", "testsrc2=s=320x180:r=24:d=4"]
        subprocess.run(["ffmpeg", "-nostdin", "-v", "error", *source, clip], check=True)
        video = {"codec": "libx264", "args": {"preset": "ultrafast", "pix_fmt": "yuv420p"}}
        done.append(hub.submit("video", "ffmpeg", {"input": hub.upload(clip.read_bytes()), "video": video, "container": "mp4"}))
    broken = {"input": matrix["A"], "video": {"codec": "ffv1"}, "container": "mkv"}
    failed = hub.submit("not-a-video", "ffmpeg", broken, hub.client_key)
    cancelled = hub.submit("wrong-strike", "null", {"shards": 1000, "sleep_us": 100_000})
    hub.call("POST", f"/v1/jobs/{cancelled}/cancel", {"reason": "wrong strike price"})
    states = {hub.wait(job) for job in done}
    assert states == {"succeeded"}, states
    assert hub.wait(failed) == "failed"
    hub.call("PATCH", "/v1/verification", {"holding_days": None}, hub.admin_key)

    add_commands(hub, option)
    add_python_job(hub)

    other = hub.call("POST", "/v1/projects", {"name": "ocean"})["id"]
    hub.call("POST", f"/v1/projects/{other}/credits", {"amount": "50", "reference": "invoice 7"}, hub.admin_key)
    add_untrusted_agents(hub)

    hub.submit("long-run", "null", {"shards": 3000, "sleep_us": 500_000}, priority=2)
    gpu = hub.submit("needs-a-gpu", "monte_carlo", option, requirements={"gpu": "a100"}, allow_wait=True)
    hub.submit("waits", "command", {"argv": ["ls", "fits"]}, after=[{"job": gpu, "folder": "fits"}, {"job": done[0]}])
    paused = hub.submit("paused", "null", {"shards": 100, "sleep_us": 100_000})
    hub.call("POST", f"/v1/jobs/{paused}/pause", {"reason": "freeing up capacity"})


def add_commands(hub, option):
    """Adds a parameter study with failed tasks, a command with one task, and a sweep."""
    each = [{"name": "method", "values": ["newton", "secant", "bisection"]}, {"name": "n", "from": 1, "to": 10}]
    small = {"memory_bytes": 64 << 20}
    study = {"argv": ["sh", "-c", STUDY], "each": each, "outputs": ["fit.txt"], "time_limit": "3s"}
    hub.study = hub.submit("study", "command", study, hub.client_key, requirements=small)
    jobs = [hub.submit("one-task", "command", {"argv": ["sh", "-c", "seq 100; echo warning >&2"]}, requirements=small)]
    for strike in (95, 100, 105):
        spec = {**option, "params": {**option["params"], "strike": strike}, "samples": 10_000}
        jobs.append(hub.submit(f"strike-{strike}", "monte_carlo", spec, group="strikes", labels={"each.strike": str(strike)}))
    assert [hub.wait(job) for job in [hub.study, *jobs]] == ["failed"] + ["succeeded"] * len(jobs)


def add_python_job(hub):
    """Adds a map over three items, one of which raises an exception."""
    items = [pickle.dumps(item) for item in (4, -1, 9)]
    index = struct.pack("<5Q", len(items), 0, *itertools.accumulate(map(len, items)))
    spec = {"python": "{}.{}".format(*sys.version_info), "name": "math.sqrt",
            "function": hub.upload(pickle.dumps(math.sqrt)), "items": hub.upload(index + b"".join(items))}
    assert hub.wait(hub.submit("roots", "python", spec)) == "failed"


def add_untrusted_agents(hub):
    """Adds a dishonest agent and a removed one, and quarantines a third."""
    provider = hub.call("POST", "/v1/providers", {"name": "cheap machines"})["id"]
    agents = []
    for name in ("dishonest", "removed"):
        token = hub.call("POST", "/v1/agents/enrolments", {"provider": provider})["token"]
        agents.append(hub.json(f"agent enrol {token} --data {name}", cwd=hub.folder)["agent"])
    hub.serve("dishonest", "agent run --data dishonest --cpus 1 --lie")
    hub.call("POST", f"/v1/agents/{agents[1]}/remove", {"reason": "decommissioned"})
    others = [one["id"] for one in hub.call("GET", "/v1/agents")["data"] if not one["anchor"] and one["id"] not in agents]
    hub.call("POST", f"/v1/agents/{others[0]}/quarantine", {"reason": "failing disk"})
    pi = {"model": "pi", "samples": 4_000_000, "seed": 3}
    hub.wait(hub.submit("with-dishonest-agent", "monte_carlo", pi, shard_cells=100_000, verify=CHECKED))
