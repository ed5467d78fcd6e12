"""Parses the code blocks of the documentation, and runs them as a reader would.

| Block | What happens |
|---|---|
| `console` | Each command after `$ ` is run, and must succeed and print the lines below it |
| `python` | It is run, in one interpreter per page. A `text` block right after it is what it must print |
| any, with `title="NAME"` | It is saved as the file NAME |

Output may be abridged: lines can be left out, and `…` stands for any text. `VOLATILE` lists what may differ.

A comment such as `<!-- test: exit 3 -->` on the line before a block changes this:

| Directive | Meaning |
|---|---|
| `exit N` | The last command exits with N |
| `eventually` | The last command is repeated until it prints what it should |
| `skip (REASON)` | The block is not run |
"""

from __future__ import annotations

import contextlib
import os
import re
import select
import shlex
import signal
import subprocess
import sys
import time
from dataclasses import dataclass
from pathlib import Path

DEADLINE_S = 180
POLL_S = 0.1

FENCE = re.compile(
    r"(?:^ *<!-- test: (?P<directive>[^\n]*) -->\n)?"
    r"^(?P<indent> *)```(?P<language>\w*)(?: title=\"(?P<file>[^\"]+)\")?\n(?P<text>.*?)^(?P=indent)```$",
    re.MULTILINE | re.DOTALL,
)
DIRECTIVE = re.compile(r"|exit \d+|eventually|skip \(.+\)")
VOLATILE = {
    "<id>": r"\b([ajkptv]\d+|s[0-9a-f]{10})\b",
    "<amount>": r"\b[\d.]+ (µs|ms|s|B|[kMG]B|[KMG]iB|credits)\b",
    "<port>": r"(?<=127\.0\.0\.1:)\d+",
    "<role>": r"\b(leader|follower)\b",
}

# Both interpreters read the path of a script, run it with its output in PATH.out, and answer with its exit code.
SHELL = 'while read -r _script; do source "$_script" > "$_script.out" 2>&1 < /dev/null; echo $?; done'
PYTHON = """
def _serve():
    import os, sys, traceback
    answers = os.fdopen(os.dup(1), "w")
    for line in sys.stdin:
        script, code = line.strip(), 0
        with open(script) as source, open(script + ".out", "w") as output:
            os.dup2(output.fileno(), 1)
            os.dup2(output.fileno(), 2)
            try:
                exec(compile(source.read(), script, "exec"), globals())
            except Exception:
                traceback.print_exc()
                code = 1
        print(code, file=answers, flush=True)
_serve()
"""


@dataclass
class Block:
    """A fenced code block."""

    line: int
    language: str
    text: str
    file: str | None = None
    directive: str = ""
    output: str = ""

    @property
    def runs(self) -> bool:
        return self.language in ("console", "python") and not self.file and not self.directive.startswith("skip")


def blocks(markdown: str) -> list[Block]:
    """Returns the code blocks of a page."""
    found: list[Block] = []
    end = 0
    for fence in FENCE.finditer(markdown):
        line = markdown.count("\n", 0, fence.start("language")) + 1
        text = re.sub(f"(?m)^{fence['indent']}", "", fence["text"])
        directive = fence["directive"] or ""
        assert DIRECTIVE.fullmatch(directive), f"line {line}: unknown directive `{directive}`"
        if fence["language"] == "text" and found and not markdown[end : fence.start()].strip():
            found[-1].output = text
        else:
            found.append(Block(line, fence["language"], text, fence["file"], directive))
        end = fence.end()
    return found


def commands(transcript: str) -> list[tuple[str, str]]:
    """Splits a console block into commands, each with its output."""
    before, *parts = re.split(r"(?m)^\$ ((?:.*\\\n)*.*)\n", transcript)
    assert not before, f"a console block must start with `$ `: {before}"
    return list(zip(parts[::2], parts[1::2], strict=True))


def missing_line(shown: str, printed: str) -> str | None:
    """Returns the first line of `shown` that `printed` does not have, in order."""

    def normalise(line: str) -> str:
        for name, pattern in VOLATILE.items():
            line = re.sub(pattern, name, line)
        return " ".join(line.split())

    remaining = map(normalise, printed.splitlines())
    for line in shown.splitlines():
        pattern = ".*".join(map(re.escape, normalise(line).split("…")))
        if line.strip() not in ("", "…") and not any(re.fullmatch(pattern, other) for other in remaining):
            return line
    return None


class Reader:
    """A shell and a Python interpreter in a folder of their own. Closing it kills whatever they started."""

    def __init__(self, folder: Path, environment: dict[str, str]) -> None:
        self.folder, self.scripts = folder / "reader", folder / "scripts"
        self.folder.mkdir()
        self.scripts.mkdir()
        self.environment = environment
        self.interpreters: dict[str, subprocess.Popen[str]] = {}

    def close(self) -> None:
        for process in self.interpreters.values():
            with contextlib.suppress(ProcessLookupError):
                os.killpg(process.pid, signal.SIGKILL)
            process.communicate()

    def follow(self, block: Block) -> None:
        """Does what a block says, and raises `AssertionError` if the outcome differs."""
        if block.file:
            folder = Path(self.run("console", "pwd")[1].strip())
            (folder / block.file).write_text(block.text)
        elif block.runs:
            *steps, last = commands(block.text) if block.language == "console" else [(block.text, block.output)]
            for script, shown in steps:
                self.check(block.language, script, shown)
            self.check(block.language, *last, block.directive)

    def check(self, language: str, script: str, shown: str, directive: str = "") -> None:
        if script.split()[:2] == ["forge", "dev"]:
            # The reader leaves this running in another terminal. Its banner appears when it is ready.
            log = shlex.quote(str(self.scripts / "dev.log"))
            self.run(language, f"{script} --listen 127.0.0.1:0 --sandbox auto > {log} 2>&1 &")
            script = f"cat {log}"
            self.check(language, script, "Next: …", "eventually")
        expected = int(directive.removeprefix("exit ")) if directive.startswith("exit") else 0
        deadline = time.monotonic() + (DEADLINE_S if directive == "eventually" else 0)
        while True:
            code, printed = self.run(language, script)
            missing = missing_line(shown, printed)
            if code == expected and missing is None:
                return
            problem = f"exited with {code}, not {expected}" if code != expected else f"did not print `{missing}`"
            assert time.monotonic() < deadline, f"{script}\n{problem}:\n{printed}"
            time.sleep(POLL_S)

    def run(self, language: str, script: str) -> tuple[int, str]:
        """Returns the exit code and the output of a script."""
        if language not in self.interpreters:
            self.interpreters[language] = subprocess.Popen(
                ["bash", "-c", SHELL] if language == "console" else [sys.executable, "-u", "-c", PYTHON],
                stdin=subprocess.PIPE,
                stdout=subprocess.PIPE,
                text=True,
                cwd=self.folder,
                env=self.environment,
                start_new_session=True,
            )
        process = self.interpreters[language]
        assert process.stdin and process.stdout
        path = self.scripts / str(len(os.listdir(self.scripts)))
        path.write_text(script)
        print(path, file=process.stdin, flush=True)
        answered = select.select([process.stdout], [], [], DEADLINE_S)[0]
        code = process.stdout.readline() if answered else ""
        printed = path.with_suffix(".out").read_text()
        assert code, f"{script}\ndid not finish:\n{printed}"
        return int(code), printed
