"""Parses the code blocks of the documentation, and runs them as a reader would.

| Block | What happens |
|---|---|
| `console` | Each command after `$ ` is run, and must succeed and print the lines below it |
| `sh` | Each command is run, and must succeed |
| `python` | It is run, in one interpreter per page. A `text` block right after it is what it must print |
| any, with `title="NAME"` | It is saved as the file NAME |

Output may be abridged: lines can be left out, and `…` stands for any text. `VOLATILE` lists what may differ.
A warning cannot be left out: an example fails if it prints one that the page does not show.
A hub or an agent is left running once it is ready, as if in another terminal.

A comment such as `<!-- test: exit 3 -->` on the line before a block changes this. Semicolons separate directives.

| Directive | Meaning |
|---|---|
| `given NAME…` | These functions of `manual/fixtures.sh` first create what the block takes for granted |
| `exit N` | The last command exits with N |
| `eventually` | The last command is repeated until it prints what it should |
| `figures vary` | The output is that of one real run, so any number may differ |
| `skip (REASON)` | The block cannot run here, so its commands are only parsed |
"""

from __future__ import annotations

import contextlib
import os
import random
import re
import select
import signal
import subprocess
import time
from dataclasses import dataclass, field
from pathlib import Path

DEADLINE_S = 180
POLL_S = 0.1
FIXTURES = Path(__file__).parent / "manual/fixtures.sh"

FENCE = re.compile(
    r"(?:^ *<!-- test: (?P<directive>[^\n]*) -->\n)?"
    r"^(?P<indent> *)```(?P<language>\w*)(?: title=\"(?P<file>[^\"]+)\")?\n(?P<text>.*?)^(?P=indent)```$",
    re.MULTILINE | re.DOTALL,
)
DIRECTIVE = re.compile(r"given( \w+)+|exit \d+|eventually|figures vary|skip \(.+\)")
SERVER = re.compile(r"(\w+=\S+ )*forge (dev|hub start|agent run)\b[^&]*")
WARNING = re.compile(r'^(\[.*\] )?warning: |ForgeWarning: |"notice": ?"warning"')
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
    directives: dict[str, str] = field(default_factory=dict)
    output: str = ""

    @property
    def is_example(self) -> bool:
        return self.language in ("console", "sh", "python") and not self.file

    @property
    def runs(self) -> bool:
        return self.is_example and "skip" not in self.directives

    def steps(self) -> list[tuple[str, str]]:
        """Returns the scripts to run, each with what it must print."""
        if self.language == "python":
            return [(self.text, self.output)]
        if self.language == "sh":
            return [(command, "") for command in re.findall(r"(?:.*\\\n)*.+", self.text)]
        return commands(self.text)


def blocks(markdown: str) -> list[Block]:
    """Returns the code blocks of a page."""
    found: list[Block] = []
    end = 0
    for fence in FENCE.finditer(markdown):
        line = markdown.count("\n", 0, fence.start("language")) + 1
        text = re.sub(f"(?m)^{fence['indent']}", "", fence["text"])
        directives = {}
        for directive in fence["directive"].split("; ") if fence["directive"] else ():
            assert DIRECTIVE.fullmatch(directive), f"line {line}: unknown directive `{directive}`"
            keyword, _, argument = directive.partition(" ")
            directives[keyword] = argument
        if fence["language"] == "text" and found and not markdown[end : fence.start()].strip():
            found[-1].output = text
        else:
            found.append(Block(line, fence["language"], text, fence["file"], directives))
        end = fence.end()
    return found


def commands(transcript: str) -> list[tuple[str, str]]:
    """Splits a console block into commands, each with its output."""
    before, *parts = re.split(r"(?m)^\$ ((?:.*\\\n)*.*)\n", transcript)
    assert not before, f"a console block must start with `$ `: {before}"
    return list(zip(parts[::2], parts[1::2], strict=True))


def missing_line(shown: str, printed: str, figures_vary: bool = False) -> str | None:
    """Returns the first line of `shown` that `printed` does not have, in order."""

    def normalise(line: str) -> str:
        if figures_vary:
            line = re.sub(r"\d+([.,]\d+)*", "0", line)
            # A count also decides between "Shard 4" and "2 shards", and between "1 result" and "2 results".
            line = re.sub(r"\b0 (shard|result)s\b", r"0 \1", line.replace("Shard 0", "0 shard"))
        for name, pattern in VOLATILE.items():
            line = re.sub(pattern, name, line)
        return " ".join(line.split())

    remaining = map(normalise, printed.splitlines())
    for line in shown.splitlines():
        pattern = ".*".join(map(re.escape, normalise(line).split("…")))
        if line.strip() not in ("", "…") and not any(re.fullmatch(pattern, other) for other in remaining):
            return line
    return None


def unshown_warning(shown: str, printed: str) -> str | None:
    """Returns the first warning in `printed` that matches none in `shown`."""
    expected = list(filter(WARNING.search, shown.splitlines()))
    for warning in filter(WARNING.search, printed.splitlines()):
        # The pages' machines are played by loopback addresses here.
        if "only loopback addresses" in warning:
            continue
        if all(missing_line(line, warning) for line in expected):
            return warning
    return None


class Reader:
    """A shell and a Python interpreter in a folder of their own. Closing it kills whatever they started."""

    def __init__(self, folder: Path, environment: dict[str, str]) -> None:
        self.folder = folder / "reader"
        self.scripts = folder / "scripts"
        self.state = folder / "state"
        for path in (self.folder, self.scripts, self.state):
            path.mkdir()
        # Pages with fixed ports get loopback addresses that no other reader has.
        self.network = f"127.{random.randrange(1, 255)}.{random.randrange(255)}"
        self.environment = environment | {"NETWORK": self.network, "STATE": str(self.state)}
        #: What the Python interpreter runs before the first block.
        self.python_preamble = ""
        self.interpreters: dict[str, subprocess.Popen[str]] = {}
        self.check("sh", f"source '{FIXTURES}'", "")

    def close(self) -> None:
        for process in self.interpreters.values():
            with contextlib.suppress(ProcessLookupError):
                os.killpg(process.pid, signal.SIGKILL)
            process.communicate()

    def follow(self, block: Block) -> None:
        """Does what a block says, and raises `AssertionError` if the outcome differs."""
        for fixture in block.directives.get("given", "").split():
            self.check("sh", f"given {fixture}", "")
        if block.file:
            folder = Path(self.run("sh", "pwd")[1].strip())
            (folder / block.file).write_text(block.text)
        elif block.runs:
            language = "python" if block.language == "python" else "sh"
            *steps, last = [(self.adapt(script), shown) for script, shown in block.steps()]
            figures_vary = "figures" in block.directives
            for script, shown in steps:
                self.check(language, script, shown, figures_vary=figures_vary)
            code = int(block.directives.get("exit", 0))
            self.check(language, *last, code, "eventually" in block.directives, figures_vary)

    def adapt(self, script: str) -> str:
        """Returns a script with real IDs, hosts and paths in place of the page's, which does not block on a server."""
        stand_ins = dict(line.split("\t") for line in (self.state / "stand-ins").read_text().splitlines())
        texts = "|".join(map(re.escape, sorted(stand_ins, key=len, reverse=True)))
        adapted = re.sub(rf"(?<!\w)({texts})(?!\w)", lambda found: stand_ins[found[0]], script)
        adapted = re.sub(r"127\.0\.0(?=\.1\d\b)", self.network, adapted)
        return f"serve {adapted}" if SERVER.fullmatch(script) else adapted

    def check(
        self,
        language: str,
        script: str,
        shown: str,
        expected: int = 0,
        repeats: bool = False,
        figures_vary: bool = False,
    ) -> None:
        """Runs a script, which has to print `shown` and exit with `expected`."""
        deadline = time.monotonic() + (DEADLINE_S if repeats else 0)
        while True:
            code, printed = self.run(language, script)
            missing = missing_line(shown, printed, figures_vary)
            if code == expected and missing is None:
                warning = unshown_warning(shown, printed)
                is_fixture = script.startswith("given ")
                assert is_fixture or not warning, f"{script}\nprinted a warning that the page does not show:\n{warning}"
                return
            problem = f"exited with {code}, not {expected}" if code != expected else f"did not print `{missing}`"
            assert time.monotonic() < deadline, f"{script}\n{problem}:\n{printed}"
            time.sleep(POLL_S)

    def shell_environment(self) -> dict[str, str]:
        """Returns the variables that the shell exports by now, such as those of a virtual environment."""
        _, printed = self.run("sh", "env -0")
        return dict(variable.split("=", 1) for variable in printed.split("\0") if variable)

    def run(self, language: str, script: str) -> tuple[int, str]:
        """Returns the exit code and the output of a script."""
        if language not in self.interpreters:
            self.interpreters[language] = subprocess.Popen(
                ["bash", "-c", SHELL] if language == "sh" else ["python3", "-u", "-c", self.python_preamble + PYTHON],
                stdin=subprocess.PIPE,
                stdout=subprocess.PIPE,
                text=True,
                cwd=self.folder,
                env=self.environment if language == "sh" else self.shell_environment(),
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
        assert code, f"{script}\ndid not finish, or ended its interpreter:\n{printed}"
        return int(code), printed
