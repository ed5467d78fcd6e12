"""Uses a hub on this machine from another Python, whose command line is the arguments. check.sh runs it with Wine."""

import os
import subprocess
import sys
import tempfile
from os.path import join
from pathlib import Path

import forge_hub


def greet(path):
    import greeting

    target = Path(join("letters", path.name))
    target.write_text(greeting.WORD + path.read_text() + Path("ending.txt").read_text())
    return target, sys.platform


def use():
    Path("names").mkdir()
    for name, text in {"names/a": "Ada", "names/é": "Emmy", "ending.txt": "!" * 2_000_000}.items():
        Path(name).write_text(text)
    Path("greeting.py").write_text("WORD = 'Dear '")
    sys.path.insert(0, os.getcwd())
    with forge_hub.Client() as hub:
        with_files = hub.options(inputs=["ending.txt", lambda path: path], outputs="letters/*")
        values = with_files.map(greet, sorted(Path("names").iterdir()))
        assert [(path.read_text()[:9], where) for path, where in values] == [
            ("Dear Ada!", "linux"),
            ("Dear Emmy", "linux"),
        ]
        with hub.executor() as pool:
            assert list(pool.map(len, [hub.put(bytes(5 << 20)), hub.submit(str, 123)])) == [5 << 20, 3]
        job = hub.kinds.monte_carlo("pi", samples=1e5)
        assert abs(job.result().mean - 3.14) < 0.05 and (job.save("pi") / f"{job.id}.json").exists()
    print("ok client on", sys.platform)


if len(sys.argv) == 1:
    use()
else:
    with forge_hub.local(isolate=True) as hub, tempfile.TemporaryDirectory() as folder:
        access = {
            "FORGE_URL": hub.url,
            "FORGE_KEY": hub.key,
            "FORGE_CA": hub._transport.context.ca,
            "LC_ALL": "C.UTF-8",
        }
        # Wine needs pipes for all three streams.
        done = subprocess.run(
            [*sys.argv[1:], __file__], cwd=folder, env=os.environ | access, input="", capture_output=True, text=True
        )
    print(done.stdout + done.stderr, end="")
    sys.exit(done.returncode)
