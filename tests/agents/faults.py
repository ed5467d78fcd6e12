"""Plants one fault after another in the reference agent, and requires that the conformance test names each."""

import shutil
import subprocess
import sys
import tempfile
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

HERE = Path(__file__).resolve().parent
AGENT = HERE.parents[1] / "hub/examples/agent"

#: The section that each fault breaks, its file, the correct code, and the code that replaces that.
FAULTS = [
    ("answer-agent-17", "agent.py", "le64(question.version)", "bytes([question.version])"),
    ("signing-results", "agent.py", 'f"{lease}\\1"', 'f"{lease}\\0"'),
    ("the-null-kind", "agent.py", "return bytes(length)", "return bytes(length + 1)"),
    ("keeping-leases-alive", "agent.py", "if self.shards and tick % 20 == 0:", "if False:"),
    ("parameters-and-templates", "commands.py", "for axis in reversed(each):", "for axis in each:"),
    (
        "cancellation",
        "agent.py",
        "            shard.work.cancel()\n\n    def drain",
        "            pass\n\n    def drain",
    ),
    ("reconnecting", "agent.py", "nodes[turn % len(nodes)]", "nodes[0]"),
    ("shutting-down", "agent.py", "if has_sent_draining and not self.shards:", "if has_sent_draining:"),
]


def is_named(fault):
    section, name, correct, faulty = fault
    with tempfile.TemporaryDirectory() as folder:
        shutil.copytree(AGENT, folder, dirs_exist_ok=True)
        file = Path(folder, name)
        assert file.read_text().count(correct) == 1, f"{name} should have this once: {correct}"
        file.write_text(file.read_text().replace(correct, faulty))
        agent = [sys.executable, f"{folder}/agent.py", "{token}", "--data", "{data}", "--cpus", "2"]
        command = [sys.executable, HERE / "conformance.py", "--", *agent, "--run-commands-unconfined-for", "{project}"]
        # The test keeps its logs after a failure, so give it a temporary folder that is removed here.
        done = subprocess.run(["env", f"TMPDIR={folder}", *command], capture_output=True, text=True)
    is_right = done.returncode == 1 and f"#{section}\n" in done.stdout
    print(f"ok   {section}" if is_right else f"FAIL {section} was not named:\n{done.stdout}{done.stderr}", flush=True)
    return is_right


if __name__ == "__main__":
    # The trials mostly wait.
    with ThreadPoolExecutor(3) as pool:
        sys.exit(0 if all(list(pool.map(is_named, FAULTS))) else 1)
