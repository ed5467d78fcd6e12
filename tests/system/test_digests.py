"""A job's digest, against an implementation of "The digest of tasks" in the reference that sees only the bytes."""

from __future__ import annotations

import os
import pickle
from pathlib import Path
from typing import Any

import pytest
from blake3 import blake3
from cluster import Cluster

from forge_hub import Client, Job

# Prints a word between two long lists, and writes it to some files. Everything else differs between runs.
SCRIPT = """
seq 500; echo $1; seq 500
mkdir -p out; for n in $(seq $2); do echo $1 > out/$n; done
date +%N | tee undeclared >&2
[ $FORGE_ATTEMPT -gt $3 ] || [ $1 = a ]
"""


def digest(data: bytes) -> str:
    return f"blake3:{blake3(data).hexdigest()}"


def job_digest(kind: str, tasks: int, contents: bytes) -> str:
    return digest(f'{{"kind":"{kind}","format":1,"tasks":{tasks},"contents":"{digest(contents)}"}}'.encode())


def reported(job: Job[Any]) -> str:
    return str(job.wait().status()["result"]["digest"])


def test_commands_have_the_digest_of_their_bytes_across_agents_retries_and_reuse(hub: Client, host: Client) -> None:
    file_counts = {"a": 1, "b": 30, "c": 2}

    def run(client: Client, words: str, failures: int = 0, reuse: Any = None, **options: Any) -> Any:
        rows = [{"word": word, "files": file_counts[word]} for word in words]
        command = ["sh", "-c", SCRIPT, "sh", "{word}", "{files}", str(failures)]
        return (
            client.options(set={"unnumbered": True})
            .options(**options)
            .run(command, each=rows, outputs="out", reuse=reuse)
            .wait()
        )

    def expected(words: str) -> str:
        numbers = "".join(f"{n}\n" for n in range(1, 501)).encode()
        lines = ""
        for task, word in enumerate(words):
            line = f"{word}\n".encode()
            tree = "".join(sorted(f"out/{n + 1}\tfile\t{digest(line)}\n" for n in range(file_counts[word])))
            lines += f"{task}\toutputs\t{digest(tree.encode())}\n{task}\tstdout\t{digest(numbers + line + numbers)}\n"
        return job_digest("command", len(words), lines.encode())

    first = run(hub, "ab")
    assert reported(first) == expected("ab")
    # On another hub and agent, with the word omitted from the log.
    assert reported(run(host, "ab", set={"log_limit_bytes": 100})) == expected("ab")
    retried = run(hub, "ab", failures=1).retry(retries=1)
    assert (reported(retried), retried.status()["progress"]["reused"]) == (expected("ab"), 1)
    moved = run(hub, "cba", reuse=first)
    assert (reported(moved), moved.status()["progress"]["reused"]) == (expected("cba"), 2)


@pytest.mark.parametrize("size", [1, 300])
def test_calls_have_the_digest_of_their_values_across_agents_batches_and_retries(
    hub: Client, host: Client, tmp_path: Path, size: int
) -> None:
    broken = str(tmp_path / "broken")

    def call(value: bytes) -> bytes:
        if value[0] % 7 == 6:
            print(os.getpid())
            assert not os.path.exists(broken)
        return value

    values = [bytes([n]) * size for n in range(60)]
    hashes = (blake3(n.to_bytes(4, "little") + pickle.dumps(value, 5)).digest() for n, value in enumerate(values))
    total = sum(int.from_bytes(one, "little") for one in hashes) % 2**256
    expected = job_digest("python", len(values), total.to_bytes(32, "little"))
    for client, batch_size in [(hub, 1), (hub, 50), (host, 4)]:
        assert reported(client.options(batch_size=batch_size, logs=False).map_async(call, values)) == expected, (
            batch_size
        )

    Path(broken).touch()
    failed = host.options(batch_size=10, logs=False).map_async(call, values).wait()
    Path(broken).unlink()
    assert reported(failed.retry()) == expected


def test_log_verification_reports_the_digest_of_tasks_as_unchecked(lab: Cluster) -> None:
    said = lab.sh("forge run -- true; forge audit export log.forge; forge audit verify log.forge")
    assert "made from files or tasks" in said.partition("not checked")[2]
