"""A warm worker: calls a job's function for each item of a batch, and replies to the agent after each call.

The agent runs this with `python -u -c`, on a socket as its standard input. `process.rs` describes the messages.
"""

import atexit
import contextlib
import errno
import faulthandler
import gc
import io
import json
import mmap
import os
import pickle
import struct
import sys
import traceback
import types
import weakref
from time import CLOCK_MONOTONIC, clock_gettime_ns
from typing import Any

__tracebackhide__ = True

RETURNED = 0
RAISED = 1
NOTE = 3
READ = 4
READY = 5
LAST = 6
LEFTOVERS = 7
LATE = 8
MAP = 9
HEADER = struct.Struct("<BQ")
LENGTH = struct.Struct("<q")
READ_BYTES_MAX = 1 << 20
MAPPED_BYTES_MIN = 1 << 20
# Each mapping holds a file descriptor.
MAPPINGS_MAX = 128
FIELDS_BYTES_MAX = 4096
SUMMARY_CHARACTERS_MAX = 1000
SCALARS = (type(None), bool, int, float, str)
PROTOCOL = 5
# A batch ends early once it has returned this much, so that other CPUs can take the rest.
BATCH_BYTES_MAX = 1 << 19
# Besides Python's own, these are the exceptions of PyTorch, CuPy and TensorFlow for a full GPU.
MEMORY_ERRORS = {"MemoryError", "OutOfMemoryError", "ResourceExhaustedError"}
EXHAUSTION_ERRNOS = (errno.ENOMEM, errno.ENOSPC, errno.EDQUOT, errno.EMFILE)

# The name of the object behind each mapping that is in use, whichever job it was made for.
mappings: weakref.WeakKeyDictionary[mmap.mmap, str] = weakref.WeakKeyDictionary()


class Channel:
    """The socket to the agent."""

    def __init__(self) -> None:
        descriptor = os.dup(0)
        with open(os.devnull, "rb") as null:
            os.dup2(null.fileno(), 0)
        self.reader = io.BufferedReader(io.FileIO(descriptor, "r", closefd=False))
        self.writer = io.BufferedWriter(io.FileIO(descriptor, "w", closefd=False))

    def send(self, tag: int, parts: list[Any]) -> None:
        self.writer.write(HEADER.pack(tag, sum(map(len, parts))))
        self.writer.writelines(parts)
        self.writer.flush()

    def length(self) -> int:
        """Return the length of the agent's next message."""
        header = self.reader.read(LENGTH.size)
        if len(header) < LENGTH.size:
            os._exit(1)
        length: int = LENGTH.unpack(header)[0]
        return length


class Download(io.RawIOBase):
    """A range of the job's function, of its items, of one of its objects or of the values of an argument job."""

    def __init__(self, channel: Channel, name: str, start: int = 0, end: int = sys.maxsize) -> None:
        self.channel = channel
        self.name = name
        self.offset = start
        self.end = end
        self.unread = memoryview(b"")

    def readable(self) -> bool:
        return True

    def readinto(self, buffer: Any) -> int:
        if not self.unread and self.offset < self.end:
            self.channel.send(READ, [json.dumps([self.name, self.offset, self.end - self.offset]).encode()])
            if (length := self.channel.length()) < 0:
                raise pickle.UnpicklingError(f"{self.name} is not among the job's objects")
            self.offset = self.offset + length if length == READ_BYTES_MAX else self.end
            if length <= len(buffer):
                return self.channel.reader.readinto(memoryview(buffer)[:length])
            self.unread = memoryview(self.channel.reader.read(length))
        part, self.unread = self.unread[: len(buffer)], self.unread[len(buffer) :]
        buffer[: len(part)] = part
        return len(part)


class Parts:
    """Collects a pickle without copying the large buffers in it."""

    def __init__(self) -> None:
        self.parts: list[Any] = []

    def write(self, data: Any) -> None:
        self.parts.append(pickle.PickleBuffer(data).raw())


class ComparablePickler(pickle._Pickler):
    """Writes the same bytes whether or not equal strings, tuples or dtypes are the same object.

    That depends on what a worker has cached. Only the pickler that is written in Python can be changed like this.
    """

    def __init__(self, file: Any, ordinary: Any) -> None:
        super().__init__(file, PROTOCOL)
        self.strings: dict[tuple[type, Any], Any] = {}
        self.dtype = getattr(sys.modules.get("numpy"), "dtype", ())
        for name in ("dispatch_table", "reducer_override"):
            if hasattr(ordinary, name):
                setattr(self, name, getattr(ordinary, name))

    def save(self, obj: Any, save_persistent_id: bool = True) -> None:
        if type(obj) in (str, bytes):
            obj = self.strings.setdefault((type(obj), obj), obj)
        super().save(obj, save_persistent_id)  # type: ignore[misc]

    def memoize(self, obj: Any) -> None:
        is_repeated_in_full = type(obj) in (tuple, frozenset) or isinstance(obj, self.dtype)
        # Some versions of Python memoize the contents of tiny buffers twice, and then fail an assertion.
        if not is_repeated_in_full and id(obj) not in self.memo:  # type: ignore[attr-defined]
            super().memoize(obj)  # type: ignore[misc]


class Job:
    """The current job. The function's pickle gets it through the persistent ID ``job``, to read the job's blobs."""

    def __init__(self, channel: Channel, work: str, batch: dict[str, Any]) -> None:
        self.channel = channel
        self.work = work
        self.scratch = batch["scratch"]
        self.own_folders = [work, self.scratch]
        self.memory_bytes = batch["memory_bytes"]
        self.disk_bytes = batch["disk_bytes"]
        self.is_verified = batch["is_verified"]
        self.function: Any = None
        # The files that the agent has provided. With each new one, it removes those that are not mapped.
        self.paths: dict[str, bytes] = {}
        # Whether earlier calls may have caused the latest exception.
        self.suspects_leftovers = False
        # The client ships cloudpickle among the job's modules. A function may choose another pickler for its values.
        self.pickler = sys.modules.get("cloudpickle", pickle).Pickler

    def open(self, name: str, start: int = 0, end: int = sys.maxsize) -> io.BufferedReader:
        return io.BufferedReader(Download(self.channel, name, start, end))

    def map(self, name: str, start: int, size: int) -> mmap.mmap | None:
        """Map the machine's only copy of a large, whole object copy-on-write. Return None if it has to be read."""
        if start > 0 or size < MAPPED_BYTES_MIN or len(mappings) >= MAPPINGS_MAX:
            return None
        if name not in self.paths:
            in_use = set(mappings.values())
            self.paths = {other: path for other, path in self.paths.items() if other in in_use}
            self.channel.send(MAP, [json.dumps([name, size, list(in_use)]).encode()])
            if (length := self.channel.length()) < 0:
                return None
            self.paths[name] = self.channel.reader.read(length)
        try:
            with open(self.paths[name], "rb", buffering=0) as file:
                mapping = mmap.mmap(file.fileno(), size, access=mmap.ACCESS_COPY)
        except OSError:
            return None
        mappings[mapping] = name
        return mapping

    def load(self, file: Any) -> Any:
        unpickler = Unpickler(file)
        unpickler.job = self
        return unpickler.load()

    def dump(self, value: Any) -> list[Any]:
        if type(value) in SCALARS:
            return [pickle.dumps(value, PROTOCOL)]
        file = Parts()
        pickler = self.pickler(file, PROTOCOL)
        if self.is_verified:
            pickler = ComparablePickler(file, pickler)
        pickler.dump(value)
        return file.parts

    def call(self, item: Any, has_fields: bool) -> tuple[int, str | None, list[Any]]:
        """Call the function with a pickle, as bytes or a file. Return the status, a note and the record's contents."""
        try:
            if self.function is None:
                self.function = self.load(self.open("function"))
            value = self.function(pickle.loads(item) if type(item) is bytes else pickle.load(item))
            try:
                parts = self.dump(value)
            except Exception as error:
                raise pickle.PicklingError(f"cannot pickle the return value: {error}") from error
            return RETURNED, fields(value) if has_fields else None, parts
        except BaseException as error:
            self.suspects_leftovers = may_be_due_to_leftovers(error, self.own_folders)
            return RAISED, *describe(error, self)


class Unpickler(pickle.Unpickler):
    job: Job

    def persistent_load(self, name: Any) -> Job:
        if name != "job":
            raise pickle.UnpicklingError("the only persistent ID is `job`")
        return self.job


def fields(value: Any) -> str | None:
    """Return a small dictionary of scalars as JSON."""
    if not isinstance(value, dict) or len(value) > FIELDS_BYTES_MAX:
        return None
    plain = {}
    with contextlib.suppress(Exception):
        for name, field in value.items():
            if type(field).__module__ == "numpy" and field.ndim == 0:
                field = field.item()
            is_small = isinstance(field, SCALARS) and not (isinstance(field, str) and len(field) > FIELDS_BYTES_MAX)
            if not isinstance(name, str) or not is_small:
                return None
            plain[name] = field
        text = json.dumps(plain, separators=(",", ":"))
        return text if len(text) <= FIELDS_BYTES_MAX else None
    return None


def describe(error: BaseException, job: Job) -> tuple[str, list[Any]]:
    """Print an exception's traceback. Return its summary and its record, whatever its own methods raise."""
    kind = type(error)
    name = kind.__qualname__
    if kind.__module__ not in ("builtins", "__main__"):
        name = f"{kind.__module__}.{name}"
    message = "<exception str() failed>"
    pickled = None
    with contextlib.suppress(BaseException):
        message = str.__str__(str(error))
    summary = f"{name}: {message}" if message else name
    text = summary + "\n"
    frames = error.__traceback__
    while frames is not None and "__tracebackhide__" in frames.tb_frame.f_globals:
        frames = frames.tb_next
    with contextlib.suppress(BaseException):
        text = "".join(traceback.format_exception(kind, error, frames))
    with contextlib.suppress(BaseException):
        pickled = b"".join(job.dump(error))
    with contextlib.suppress(OSError), open(2, "wb", closefd=False) as stderr:
        stderr.write(text.encode(errors="backslashreplace"))
    # The agent masks only whole secrets, so the summary must not end inside the value of a variable.
    end = SUMMARY_CHARACTERS_MAX
    starts = [summary.find(value, max(end - len(value) + 1, 0)) for value in os.environ.values()]
    end = min([end, *(start for start in starts if start >= 0)])
    return summary[:end], [pickle.dumps((name, message, text, pickled), PROTOCOL)]


def may_be_due_to_leftovers(error: BaseException, own_folders: list[str]) -> bool:
    """Return whether an exception says that a resource has run out, or that a name in the worker's folders is taken."""
    with contextlib.suppress(BaseException):
        if not isinstance(error, OSError):
            return any(kind.__name__ in MEMORY_ERRORS for kind in type(error).__mro__)
        if not isinstance(error, FileExistsError) and error.errno != errno.ENOTEMPTY:
            return error.errno in EXHAUSTION_ERRNOS
        path = os.path.abspath(os.fsdecode(error.filename2 or error.filename or "."))
        return any(os.path.commonpath([path, folder]) == folder for folder in own_folders)
    return False


def finalize_script() -> None:
    """Release the objects in the globals of the client's script, newest first, and flush the files that remain open.

    Those globals are part of a reference cycle, in which the garbage collector may close a file before its buffer.
    """
    functions = (each for each in gc.get_objects() if type(each) is types.FunctionType)
    namespaces = {id(function.__globals__): function.__globals__ for function in functions}
    needed_by_finalizers = (*SCALARS, type, types.ModuleType, types.FunctionType, types.BuiltinFunctionType)
    for namespace in namespaces.values():
        if namespace.get("__name__") != "__main__":
            continue
        for name in reversed(list(namespace)):
            if not name.startswith("__") and not issubclass(type(namespace.get(name)), needed_by_finalizers):
                namespace[name] = None
    for each in gc.get_objects():
        if issubclass(type(each), (io.TextIOWrapper, io.BufferedWriter, io.BufferedRandom)):
            with contextlib.suppress(Exception):
                each.flush()


def find_in_callers(name: str) -> Any:
    """Look up a global of the client's main module, under which `multiprocessing` pickles a notebook's functions."""
    if not name.startswith("__"):
        for top in sys._current_frames().values():
            for frame, _ in traceback.walk_stack(top):
                if frame.f_globals.get("__name__") == "__main__" and name in frame.f_globals:
                    return frame.f_globals[name]
    raise AttributeError(f"module '__main__' has no attribute '{name}'")


def prepare_outputs(work: str, collected: list[str], folders: list[str]) -> None:
    """Delete the last call's outputs with the folders that they leave empty, and create the folders for the next."""
    for path in collected:
        while path:
            with contextlib.suppress(OSError):
                os.unlink(f"{work}/{path}")
            with contextlib.suppress(OSError):
                os.rmdir(f"{work}/{path}")
            path = os.path.dirname(path)
    for folder in folders:
        with contextlib.suppress(OSError):
            os.makedirs(f"{work}/{folder}")


def run(job: Job, batch: dict[str, Any]) -> None:
    channel, offsets, pid = job.channel, batch["offsets"], os.getpid()
    os.environ.update(batch["variables"])
    first = offsets[0]
    length = channel.length()
    items = channel.reader.read(length) if length >= 0 else None
    cutoff = batch["cutoff"]
    size = 0
    for task, (seed, start, end) in enumerate(zip(batch["seeds"], offsets, offsets[1:], strict=False), batch["task"]):
        # If the previous record was sent after the cutoff, the agent may have handed this call back to the hub.
        if clock_gettime_ns(CLOCK_MONOTONIC) > cutoff and task > batch["task"]:
            channel.send(LATE, [])
            if channel.length() < 0:
                return
        os.environ["FORGE_TASK"] = str(task)
        os.environ["FORGE_SEED"] = str(seed)
        item = job.open("items", start, end) if items is None else items[start - first : end - first]
        status, note, parts = job.call(item, batch["has_fields"])
        if os.getpid() != pid:
            # The function has forked, and the child has returned from it too.
            os._exit(0)
        if status == RAISED and job.suspects_leftovers:
            channel.send(LEFTOVERS, [])
        if note is not None:
            channel.send(NOTE, [note.encode(errors="backslashreplace")])
        size += sum(map(len, parts))
        if is_last := status == RAISED or size > BATCH_BYTES_MAX or clock_gettime_ns(CLOCK_MONOTONIC) > cutoff:
            channel.send(LAST, [])
        channel.send(status, parts)
        del parts
        if is_last:
            return


def main() -> None:
    channel = Channel()
    work = os.getcwd()
    faulthandler.enable()
    # The first handler runs last, after those of the client's code.
    atexit.register(finalize_script)
    # This script's globals must not pass for the client's.
    globals()["__name__"] = "forge_worker"
    sys.modules["forge_worker"] = sys.modules["__main__"]
    sys.modules["__main__"] = types.ModuleType("__main__")
    vars(sys.modules["__main__"])["__getattr__"] = find_in_callers
    sys.path[:0] = [work, f"{work}/.forge"]
    with contextlib.suppress(ImportError):
        __import__("cloudpickle")
    channel.send(READY, [])
    # The agent retires a worker by closing its input.
    while channel.reader.peek(1):
        batch = json.loads(channel.reader.read(channel.length()))
        if batch["is_new_job"]:
            job = Job(channel, work, batch)
        folder = work
        if batch["workdir"]:
            folder = os.path.join(work, batch["workdir"])
            os.chdir(folder)
        prepare_outputs(folder, batch["collected"], batch["folders"])
        run(job, batch)


main()
