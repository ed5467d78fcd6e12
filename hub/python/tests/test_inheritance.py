"""What a sandboxed call inherits from its script, compared with a worker of `multiprocessing`.

The manual has the same table, in ``reference/process-pools.md``.
"""

from __future__ import annotations

import contextlib
import json
import multiprocessing.spawn
import os
import subprocess
import sys
from pathlib import Path

import pytest
from sessions import Session

from forge_hub import LocalClient

#: Changes everything that a new worker could inherit, and prints what it has, here and in each kind of worker.
SCRIPT = """
import json, multiprocessing, multiprocessing.util, os, resource, sys, warnings
from concurrent.futures import ProcessPoolExecutor
import forge_hub

def inherited():
    import in_extra_folder
    umask = os.umask(0)
    os.umask(umask)
    return {
        "sys_argv": sys.argv,
        "dir": sorted(os.listdir()),
        "sys_path": in_extra_folder.NAME,
        "authkey": multiprocessing.current_process().authkey.hex(),
        "name": multiprocessing.parent_process() is None,
        "start_method": multiprocessing.get_start_method(),
        "log_level": multiprocessing.get_logger().level,
        "init_main_from_path": hasattr(sys, "top_level_has_run"),
        "environment": os.environ.get("SCRIPTS_OWN"),
        "flags": sys.flags.optimize,
        "warnings": ("error", None, BytesWarning, None, 0) in warnings.filters,
        "umask": umask,
        "limits": resource.getrlimit(resource.RLIMIT_NOFILE)[0],
        "stdin": sys.stdin.read(),
    }

sys.top_level_has_run = True
if __name__ == "__main__":
    sys.path.append(os.path.abspath("extra"))
    import in_extra_folder
    os.umask(0o057)
    resource.setrlimit(resource.RLIMIT_NOFILE, (777, resource.getrlimit(resource.RLIMIT_NOFILE)[1]))
    multiprocessing.set_start_method("spawn")
    multiprocessing.get_logger().setLevel(45)
    seen = {}
    with ProcessPoolExecutor(1) as pool:
        seen["spawned"] = pool.submit(inherited).result()
    with forge_hub.Client().options(packages=False).executor(1) as pool:
        seen["sandboxed"] = pool.submit(inherited).result()
    print(json.dumps(seen))
"""
#: What `multiprocessing.spawn.get_preparation_data` hands over, followed by what a child process inherits.
SAME = {"sys_argv", "dir", "sys_path", "log_level", "warnings", "stdin"}
DIFFERENT = {"authkey", "name", "start_method", "init_main_from_path"}
DIFFERENT |= {"environment", "flags", "umask", "limits"}

#: Prints `sys.argv` as each way of calling sees it.
WAYS_OF_CALLING = """
import json, sys
import forge_hub, joblib

def arguments(_):
    return sys.argv

hub = forge_hub.Client().options(packages=False)
seen = [hub.map(arguments, [0])[0], hub.submit(arguments, 0).result()]
seen += [hub.submit(eval, "__import__('sys').argv").result()]
with hub.executor(1) as executor, hub.pool(1) as pool, joblib.parallel_config("forge", client=hub):
    seen += [executor.submit(arguments, 0).result(), pool.apply(arguments, [0])]
    seen += joblib.Parallel(2)([joblib.delayed(arguments)(0)])
print(json.dumps(seen))
"""


def run(hub: LocalClient, folder: Path, script: str, *words: str) -> object:
    (folder / "main.py").write_text(script)
    variables = {"FORGE_URL": hub.url, "FORGE_KEY": hub.key, "PYTHONPATH": str(Path(__file__).parents[1])}
    variables |= {"SCRIPTS_OWN": "secret", "PYTHONDONTWRITEBYTECODE": "1"}
    command = [sys.executable, *words]
    return json.loads(subprocess.check_output(command, cwd=folder, env=os.environ | variables, input=b"typed"))


def test_each_difference_from_a_spawned_worker_is_known(hub: LocalClient, tmp_path: Path) -> None:
    (tmp_path / "extra").mkdir()
    (tmp_path / "extra/in_extra_folder.py").write_text("NAME = 'found'")
    seen = run(hub, tmp_path, SCRIPT, "-O", "-Werror::BytesWarning", "main.py", "--rate", "5")
    same = {name for name, value in seen["spawned"].items() if seen["sandboxed"][name] == value}
    assert (same, seen["spawned"].keys() - same) == (SAME, DIFFERENT), seen
    assert seen["sandboxed"]["environment"] is None


def test_table_has_everything_that_multiprocessing_hands_over() -> None:
    # `orig_dir` only serves to find the main module, and `log_to_stderr` goes with the level.
    aliases = {"orig_dir", "init_main_from_name", "log_to_stderr"}
    assert multiprocessing.spawn.get_preparation_data("worker").keys() - aliases <= SAME | DIFFERENT


@pytest.mark.parametrize("arguments", [[], ["--rate", "5"]])
def test_every_way_of_calling_gets_argv(hub: LocalClient, tmp_path: Path, arguments: list[str]) -> None:
    assert run(hub, tmp_path, WAYS_OF_CALLING, "main.py", *arguments) == [["main.py", *arguments]] * 6


def test_argv_is_followed_and_hidden_from_colleagues_without_any_module(hub: LocalClient, tmp_path: Path) -> None:
    with contextlib.closing(Session(hub, tmp_path)) as session:
        session.run("""
            import subprocess, sys, forge_hub
            for sys.argv[1:] in (["one"], ["two"], [], ["hunter2"]):
                check(lambda _: sys.argv[1:])

            job = hub.submit(lambda: len(sys.argv))
            status = job.wait().status()
            user = {"project": status["project"], "label": "curious", "scopes": ["jobs:read", "blobs"]}
            with forge_hub.Client(hub.url, hub.request("POST", "/v1/keys", user)["key"]) as colleague:
                assert "hunter" not in str(colleague.job(job.id).status())
                assert b"hunter" not in colleague._transport.request("GET", f"/v1/jobs/{job.id}/tasks/0/inputs").data
                folder = colleague.job(job.id).reproduce(0, "copy")
            (script,) = folder.rglob("call.py")
            repeated = subprocess.run([sys.executable, script], capture_output=True, text=True)
            assert (repeated.stdout, "lacks the script's arguments" in repeated.stderr) == ("1\\n", True), repeated
        """)
