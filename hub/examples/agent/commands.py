"""Part 2 of the specification: plain commands. There is no sandbox, so a command can do all that this process can."""

import asyncio
import contextlib
import http.client
import itertools
import json
import os
import re
import signal
import ssl
import subprocess
import tempfile
import time
import urllib.error
import urllib.request
from dataclasses import dataclass
from pathlib import Path

from blake3 import blake3

from wire import BlobAccess, Failed, Question, Raw, Reader, encode, le64

FETCHING, RUNNING, DELIVERING = 1, 3, 4
FILE, FOLDER, LINK = 0, 1, 2
INLINE, STORED = 0, 1
EXITED, SIGNALLED, TIMEOUT, MISSING_OUTPUT, UNSAFE_OUTPUT, TOO_MANY_OUTPUTS, NOT_STORED = 0, 1, 2, 5, 6, 7, 10
SUCCESS = (EXITED, Raw(b"\0"))
MAX_OUTPUTS = 100_000
CHUNK_BYTES = 1 << 20

Column = tuple[int, list[tuple[int, int]]]
HubOnlyFields = tuple[
    list[tuple[str, bool]],  # parameters
    list[tuple[int, int, int]],  # extents
    list[bool],  # distinct
    tuple[list[int], bool],  # folders
    tuple[Column | None, Column | None, Column | None],  # cpus, memory and time_limits
    list[tuple[Raw, int]],  # shared_sizes
    list[Column],  # own_sizes
]


@dataclass
class Slice:
    blob: Raw
    offset: int
    length: int


@dataclass
class Entry:
    """An input or an output ("The payload and the program")."""

    path: str
    type: int
    digest: Raw | None = None
    is_executable: bool = False
    contents: Slice | None = None
    target: str = ""

    @classmethod
    def decode(cls, reader: Reader) -> "Entry":
        entry = cls(path=reader.take(str), type=reader.take(int))
        if entry.type == FILE:
            entry.digest, entry.is_executable, entry.contents = reader.take(tuple[Raw, bool, Slice])
        elif entry.type == LINK:
            entry.target = reader.take(str)
        reader.take(int | None)  # This agent does not keep modification times.
        return entry

    def encoded(self) -> Raw:
        details = {FILE: (self.digest, self.is_executable, self.contents), FOLDER: (), LINK: self.target}
        return Raw(encode(self.path, self.type, details[self.type], None))

    def tree_line(self) -> str:
        if self.type == FILE:
            return f"{self.path}\t{'executable' if self.is_executable else 'file'}\tblake3:{self.digest.hex()}\n"
        return f"{self.path}\t{'link' if self.type == LINK else 'folder'}\t{self.target}\n"

    def is_safe(self) -> bool:
        parts = self.path.split("/")
        # Surrogates stand for bytes that are not UTF-8.
        if re.search(r"[\x00-\x1f\x7f-\x9f\\\ud800-\udfff]", self.path + self.target):
            return False
        if len(self.path.encode()) > 1024 or {"", ".", ".."} & set(parts):
            return False
        steps = self.target.split("/")
        ups = steps.count("..")
        return not self.target.startswith("/") and ".." not in steps[ups:] and ups < len(parts)


def file_digest(path: Path) -> Raw:
    return Raw(blake3().update_mmap(path).digest())


def append_part(source: Path, offset: int, length: int, target: Path) -> None:
    with source.open("rb") as reader, target.open("ab") as writer:
        reader.seek(offset)
        for start in range(0, length, CHUNK_BYTES):
            writer.write(reader.read(min(CHUNK_BYTES, length - start)))


class UploadRefused(Exception):
    """The hub has no room for a task's outputs."""


@dataclass
class Blobs:
    """Moves blobs between the hub and a folder ("Blobs")."""

    access: BlobAccess
    folder: Path
    transferred_bytes = 0  # Counts for the whole process.

    async def download(self, digest: Raw) -> Path:
        path = self.folder / digest.hex()
        if not path.exists():
            await self.retry(self.get, digest, self.access.read_query, path)
        return path

    async def upload(self, path: Path) -> Raw:
        digest = await asyncio.to_thread(file_digest, path)
        if path.stat().st_size:
            await self.retry(self.put, digest, self.access.write_query, path)
        return digest

    async def retry(self, transfer, digest: Raw, query: str, path: Path) -> None:
        deadline = time.monotonic() + 60
        for base in itertools.cycle(self.access.bases):
            try:
                return await asyncio.to_thread(transfer, f"{base}/v1/blobs/blake3:{digest.hex()}?{query}", path)
            except urllib.error.HTTPError as error:
                if error.code == 413 or b'"quota_exceeded"' in error.read():
                    raise UploadRefused(str(error)) from error
                if error.code != 429 and error.code < 500:
                    raise Failed("blob_unreachable", str(error)) from error
            except (OSError, http.client.HTTPException):
                pass  # The connection has broken, but another node may work.
            if time.monotonic() > deadline:
                break
            await asyncio.sleep(0.5)
        raise Failed("blob_unreachable", f"no node could transfer blake3:{digest.hex()}")

    def get(self, url: str, path: Path) -> None:
        with self.open(url) as response, path.open("wb") as file:
            file.writelines(self.counted_chunks(response))
        if file_digest(path).hex() != path.name:
            raise OSError("the download does not match its digest")

    def put(self, url: str, path: Path) -> None:
        headers = {"Content-Length": str(path.stat().st_size), "Content-Type": "application/octet-stream"}
        with path.open("rb") as file:
            self.open(urllib.request.Request(url, self.counted_chunks(file), headers, method="PUT")).close()

    def open(self, request):
        return urllib.request.urlopen(request, timeout=20, context=ssl.create_default_context(cadata=self.access.ca))

    def counted_chunks(self, source):
        while chunk := source.read1(CHUNK_BYTES):
            Blobs.transferred_bytes += len(chunk)
            yield chunk


def parameters_of_row(each: list[dict], row: int) -> dict[str, str]:
    """The last parameter varies fastest ("Parameters and templates")."""
    parameters = {}
    for axis in reversed(each):
        values = axis.get("values") or range(axis["from"], axis["to"] + 1, axis["step"])
        row, index = divmod(row, len(values))
        parameters[axis["name"]] = str(values[index])
    return parameters


def task_seed(job_seed: int, number: int) -> int:
    keys = blake3(le64(job_seed)).digest()
    for start in (0, 4, 8):
        key = int.from_bytes(keys[start : start + 4], "little")
        number = (number ^ key) * 0x9E3779B1 % 2**31
        number ^= number >> 15
    return number


def placeholders(parameters: dict[str, str], number: int, seed: int) -> dict[str, str]:
    values = {"{task}": str(number), "{seed}": str(seed)}
    for name, value in parameters.items():
        folder, file_name = os.path.split(value.rstrip("/"))
        values["{" + name + "}"] = value
        values["{" + name + ".name}"] = file_name
        values["{" + name + ".stem}"] = os.path.splitext(file_name)[0]
        values["{" + name + ".dir}"] = folder or "."
    return values


def render(template: str, values: dict[str, str]) -> str:
    """Replace the placeholders in a template ("Parameters and templates")."""
    text = ""
    unclosed = 0
    while template:
        rules = {"{{": "{", "}}": "}"} if unclosed else {"{{": "{"}
        rules |= {"${": "${"} | values
        found = next((rule for rule in rules if template.startswith(rule)), template[0])
        unclosed += (found == "{{") - (found == "}}")
        text += rules.get(found, found)
        template = template.removeprefix(found)
    return text


class Pattern:
    """The pattern of an output ("Collecting outputs")."""

    WILDCARDS = (("**/", "(?:.*/)?"), ("**", ".*"), ("*", "[^/]*"), ("?", "[^/]"))

    def __init__(self, template: str, values: dict[str, str]):
        template = template.removeprefix("./").removesuffix("/")
        for name, value in values.items():
            if name.endswith(".dir}") and value == ".":
                template = template.replace(name + "/", "")
        self.text = render(template, values)
        # A value has no wildcards, so backslashes mark the characters that would look like them.
        escaped = {name: re.sub(r"[*?\[\\]", r"\\\g<0>", value) for name, value in values.items()}
        tokens = re.findall(r"\\.|\*\*/|\*\*|\[!?[^\]]+\]|.", render(template, escaped), re.DOTALL)
        self.regex = re.compile("".join(map(self.translate, tokens)) + "(?:/.*)?", re.DOTALL)
        literals = itertools.takewhile(lambda token: self.translate(token) == re.escape(token[-1]), tokens)
        self.parent = os.path.dirname("".join(token[-1] for token in literals))

    def translate(self, token: str) -> str:
        if token.startswith("[") and token.endswith("]"):
            members = re.escape(token[1:-1]).replace(r"\-", "-")
            return "(?!/)[" + re.sub("^!", "^", members) + "]"
        return dict(self.WILDCARDS).get(token, re.escape(token[-1]))


def walk(folder: Path):
    """Yield all that is in a folder, except folders that are not empty. Links are not followed."""
    for path in folder.iterdir():
        if not path.is_symlink() and path.is_dir() and any(path.iterdir()):
            yield from walk(path)
        else:
            yield path


def nesting(value) -> int:
    if isinstance(value, dict):
        value = list(value.values())
    return 1 + max(map(nesting, value), default=0) if isinstance(value, list) else 0


def result_fields(stdout: Path) -> tuple[bool, str] | None:
    """Return the optional `fields` of "The result of a task"."""
    with stdout.open("rb") as file:
        file.seek(max(0, stdout.stat().st_size - CHUNK_BYTES))
        line = file.read().rstrip().rpartition(b"\n")[2].strip()
    # Strings are matched too, so that the word NaN inside one stays as it is.
    line = re.sub(rb'("(?:\\.|[^"\\])*")|NaN|-?Infinity', lambda match: match[1] or b"null", line)
    with contextlib.suppress(ValueError, RecursionError):
        value = json.loads(line)
        # This raises an error for what Python accepts but the hub does not, such as 1e999 or half a surrogate pair.
        json.dumps(value, allow_nan=False, ensure_ascii=False).encode()
        if isinstance(value, dict) and len(line) <= 4096 and nesting(value) <= 32:
            return True, line.decode()
    return None


class Pack:
    """Joins a task's logs and output files into one blob ("Collecting outputs")."""

    def __init__(self, path: Path):
        self.path = path
        self.path.touch()
        self.slices: list[Slice] = []  # They get the blob's digest once it is complete.

    def add(self, source: Path, length: int) -> Slice:
        self.slices.append(Slice(Raw(), self.path.stat().st_size, length))
        append_part(source, 0, length, self.path)
        return self.slices[-1]

    def add_outputs(self, folder: Path, outputs: list[Entry]) -> None:
        for entry in outputs:
            if entry.type == FILE:
                path = folder / entry.path
                entry.digest = file_digest(path)
                entry.is_executable = bool(path.stat().st_mode & 0o100)
                entry.contents = self.add(path, path.stat().st_size)

    def add_log(self, source: Path, limit: int) -> tuple | None:
        """Add a log, without its middle if it is too long, and return it as an optional."""
        size = source.stat().st_size
        if size == 0:
            return None
        if size <= limit:
            return True, self.add(source, size), 0, 0, file_digest(source)
        half = limit // 2
        kept = self.add(source, half)
        append_part(source, size - half, half, self.path)
        kept.length += half
        return True, kept, half, size - kept.length, file_digest(source)


def signal_group(process: subprocess.Popen, number: int) -> None:
    with contextlib.suppress(ProcessLookupError):
        os.killpg(process.pid, number)


class Task:
    """One attempt to run a command. The agent reads `phase` and `ran_ms` for its reports."""

    def __init__(self, question: Question):
        self.question = question
        self.time_left_ms = question.terms.time_left_ms
        self.phase: int | None = None
        self.ran_ms = 0

    async def run(self, parent_folder: Path) -> bytes:
        """Follow the steps of "Running the command", and return the encoded result."""
        self.phase = FETCHING
        with tempfile.TemporaryDirectory(dir=parent_folder, ignore_cleanup_errors=True) as scratch:
            self.scratch = Path(scratch)
            self.folder = self.scratch / "work"
            for name in ("work", "home", "tmp"):
                (self.scratch / name).mkdir()
            self.blobs = Blobs(self.question.blobs, self.scratch)
            files = await self.load_program()
            await self.place_inputs(files)
            self.prepare_outputs()
            outcome = await self.execute(await self.environment())
            self.phase = DELIVERING
            return await self.deliver(outcome)

    async def load_program(self) -> list[tuple[Entry, bool, bool]]:
        """Read the spec and the parameters, and return the job's files ("The payload and the program")."""
        location, row = Reader(self.question.payload).take(tuple[Slice, int])
        blob = await self.blobs.download(location.blob)
        program = Reader(blob.read_bytes()[location.offset :])
        self.spec = json.loads(program.take(bytes))
        self.parameters = parameters_of_row(self.spec["each"], row)
        number = self.question.lease.shard
        self.values = placeholders(self.parameters, number, task_seed(self.spec["seed"], number))
        program.take(HubOnlyFields)
        return program.take(list[tuple[Entry, bool, bool]])

    def is_own_input(self, entry: Entry) -> bool:
        for template in self.spec["task_inputs"]:
            path = render(template, self.values)
            if "://" not in path:
                path = "/".join(part for part in path.split("/") if part not in ("", "."))
            has_empty_value = any(name in template and not value for name, value in self.values.items())
            if entry.path == path and (entry.type == FILE or not has_empty_value):
                return True
            if entry.path.startswith(path + "/") and not has_empty_value:
                return True
        return False

    async def place_inputs(self, files: list[tuple[Entry, bool, bool]]) -> None:
        inputs = [(entry, writable) for entry, shared, writable in files if shared or self.is_own_input(entry)]
        self.read_only_inputs = {entry.path for entry, writable in inputs if not writable}
        for entry, _ in inputs:
            if not entry.is_safe():
                raise Failed("unsafe_path", entry.path)
            # All folders come first, so that nothing is created through a link.
            (self.folder / entry.path).parent.mkdir(parents=True, exist_ok=True)
        for entry, is_writable in inputs:
            path = self.folder / entry.path
            if entry.type == FOLDER:
                path.mkdir(exist_ok=True)
            elif entry.type == LINK:
                path.symlink_to(entry.target)
            else:
                path.touch(exist_ok=False)
                if entry.contents.length:
                    blob = await self.blobs.download(entry.contents.blob)
                    await asyncio.to_thread(append_part, blob, entry.contents.offset, entry.contents.length, path)
                path.chmod((0o555 if entry.is_executable else 0o444) | (0o200 if is_writable else 0))

    def prepare_outputs(self) -> None:
        self.required = [Pattern(template, self.values) for template in self.spec["outputs"]]
        self.stdout = self.scratch / "stdout"
        if self.spec["stdout"]:
            self.required.append(Pattern(self.spec["stdout"], self.values))
            self.stdout = self.folder / self.required[-1].text
        self.patterns = self.required + [Pattern(template, self.values) for template in self.spec["optional_outputs"]]
        for pattern in self.patterns:
            if not Entry(pattern.text, FILE).is_safe():
                raise Failed("unsafe_path", pattern.text)
            (self.folder / pattern.parent).mkdir(parents=True, exist_ok=True)

    async def environment(self) -> dict[str, str]:
        templates = self.spec["env"].items()
        if digest := self.spec.get("env_values"):
            blob = await self.blobs.download(Raw.fromhex(digest.removeprefix("blake3:")))
            _, templates = Reader(blob.read_bytes()).take(tuple[Raw, list[tuple[str, str]]])
        variables = {"PATH": os.environ.get("PATH", os.defpath), "FORGE_CPUS": str(self.question.cpus)}
        variables |= {"HOME": str(self.scratch / "home"), "TMPDIR": str(self.scratch / "tmp")}
        variables |= {name: render(template, self.values) for name, template in templates}
        variables |= {f"FORGE_PARAM_{name}": value for name, value in self.parameters.items()}
        if not self.spec["unnumbered"]:
            variables |= {"FORGE_TASK": self.values["{task}"], "FORGE_SEED": self.values["{seed}"]}
        variables |= {"FORGE_JOB": f"j{self.question.lease.job}", "FORGE_ATTEMPT": str(self.question.terms.attempt)}
        return variables

    def start(self, environment: dict[str, str]) -> subprocess.Popen:
        argv = [render(template, self.values) for template in self.spec["argv"]]
        with self.stdout.open("wb") as stdout, (self.scratch / "stderr").open("wb") as stderr:
            streams = {"stdin": subprocess.DEVNULL, "stdout": stdout, "stderr": stderr}
            try:
                # A session of its own lets one signal reach the command's children too.
                return subprocess.Popen(argv, cwd=self.folder, env=environment, start_new_session=True, **streams)
            except FileNotFoundError as error:
                raise Failed("program_not_found", str(error)) from error
            except OSError as error:
                raise Failed("program_not_started", str(error)) from error

    async def execute(self, environment: dict[str, str]) -> tuple:
        """Run the command until it ends, times out or is cancelled, and return its outcome."""
        amount, unit = re.fullmatch(r"(\d+)(\w+)", self.spec["grace_period"]).groups()
        grace_seconds = int(amount) * {"ms": 0.001, "s": 1, "m": 60, "h": 3600, "d": 86400}[unit]
        process = self.start(environment)
        self.phase = RUNNING
        self.started_at = time.monotonic()
        try:
            if not await self.wait(process, lambda: self.time_left_ms):
                await self.terminate(process, grace_seconds)
                return (TIMEOUT,)
        except asyncio.CancelledError:
            await self.terminate(process, min(grace_seconds, 10))
            raise
        finally:
            signal_group(process, signal.SIGKILL)
            process.wait()
        return (EXITED if process.returncode >= 0 else SIGNALLED), Raw([abs(process.returncode)])

    async def wait(self, process: subprocess.Popen, limit_ms) -> bool:
        """Return whether the process has exited in time. The limit is a function, because the hub can raise it."""
        while process.poll() is None and self.ran_ms < limit_ms():
            await asyncio.sleep(0.01)
            self.ran_ms = int((time.monotonic() - self.started_at) * 1000)
        return process.returncode is not None

    async def terminate(self, process: subprocess.Popen, grace_seconds: float) -> None:
        signal_group(process, signal.SIGTERM)
        limit_ms = self.ran_ms + grace_seconds * 1000
        await self.wait(process, lambda: limit_ms)

    def collect(self, outcome: tuple) -> tuple[tuple, list[Entry], list[str]]:
        """Return the final outcome, the outputs, and the paths of the other new files ("Collecting outputs")."""
        outputs = []
        discarded = []
        for path in sorted(walk(self.folder), key=os.fsencode):
            entry = Entry(str(path.relative_to(self.folder)), FOLDER if path.is_dir() else FILE)
            if path.is_symlink():
                entry = Entry(entry.path, LINK, target=os.readlink(path))
            if entry.path in self.read_only_inputs:
                continue
            if not any(pattern.regex.fullmatch(entry.path) for pattern in self.patterns):
                if entry.type == FILE and entry.is_safe():
                    discarded.append(entry.path)
            elif entry.is_safe() and (entry.type != FILE or path.is_file()):
                outputs.append(entry)
            elif outcome == SUCCESS:
                outcome = (UNSAFE_OUTPUT, entry.path[:250])
        paths = {entry.path for entry in outputs}
        for link in [entry for entry in outputs if entry.type == LINK and self.leads_elsewhere(entry, paths)]:
            outputs.remove(link)
            if outcome == SUCCESS:
                outcome = (UNSAFE_OUTPUT, link.path[:250])
        if len(outputs) > MAX_OUTPUTS:
            outcome = (TOO_MANY_OUTPUTS,)
        for pattern in self.required:
            if outcome == SUCCESS and not any(pattern.regex.fullmatch(entry.path) for entry in outputs):
                outcome = (MISSING_OUTPUT, pattern.text, "", 0)
        return outcome, outputs[:MAX_OUTPUTS], discarded

    def leads_elsewhere(self, link: Entry, output_paths: set[str]) -> bool:
        """Return whether a link leads to something that the client will not get."""
        target = os.path.normpath(os.path.join(os.path.dirname(link.path), link.target))
        is_output = target in output_paths or any(path.startswith(target + "/") for path in output_paths)
        return (self.folder / target).exists() and not is_output

    async def deliver(self, outcome: tuple) -> bytes:
        """Upload the logs and the outputs, and return "The result of a task"."""
        outcome, outputs, discarded = await asyncio.to_thread(self.collect, outcome)
        pack = Pack(self.scratch / "pack")
        await asyncio.to_thread(pack.add_outputs, self.folder, outputs)
        fields = stdout_log = None
        if not self.spec["stdout"]:
            fields = result_fields(self.stdout)
            stdout_log = await asyncio.to_thread(pack.add_log, self.stdout, self.spec["log_limit_bytes"])
        stderr_log = await asyncio.to_thread(pack.add_log, self.scratch / "stderr", self.spec["log_limit_bytes"])
        try:
            digest = await self.blobs.upload(pack.path)
            for part in pack.slices:
                part.blob = digest
            listing = await self.list_outputs(outputs)
        except UploadRefused as error:
            outcome, stdout_log, stderr_log, listing = (NOT_STORED, str(error)), None, None, (INLINE, [])
        usage = (self.ran_ms, 0, 0, 0)  # CPU time and memory are neither measured nor limited.
        named = [path for path in discarded[:8] if len(path.encode()) <= 1024 // 8]
        warning = (named, len(discarded) - len(named))
        return encode(outcome, usage, fields, stdout_log, stderr_log, listing, Raw(b"\0\0"), warning, Raw(b"\0"))

    async def list_outputs(self, outputs: list[Entry]) -> tuple:
        entries = [entry.encoded() for entry in outputs]
        if len(entries) <= 24:
            return INLINE, entries
        path = self.scratch / "entries"
        size = path.write_bytes(b"".join(entries))
        tree = blake3("".join(entry.tree_line() for entry in outputs).encode())
        return STORED, Slice(await self.blobs.upload(path), 0, size), len(entries), Raw(tree.digest())
