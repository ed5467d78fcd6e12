"""The half of the client that runs on a worker. It travels with each job, as the module `forge_remote`.

It loads what `_pickling` has packed: a fresh copy of each call, and once each shared value and each version of a
variable, which `_replica` installs. It may import only the standard library and cloudpickle.

* A *shared value* is the value of a `Ref`. A *snapshot* lists the client's variables that a call needs.
* A *part* is some bytes of a pickle or a file: either inline, or a range of a blob on the hub.
* An *envelope* is a pickle as two lists of parts: its stream, and its out-of-band buffers.
* A *place* is a path relative to `work`, the folder with the job's files.
* The *context* is what the client has told this worker about its folders and settings.
"""

from __future__ import annotations

import contextlib
import fnmatch
import gc
import glob
import io
import json
import mmap
import os
import pickle
import pkgutil
import shutil
import stat
import struct
import sys
import tempfile
from collections import deque
from collections.abc import Callable, Hashable, Iterable
from typing import TYPE_CHECKING, Any

import cloudpickle

if TYPE_CHECKING or __package__:
    from . import _captions, _logging, _replica, _unsent
else:
    import forge_captions as _captions
    import forge_logging as _logging
    import forge_replica as _replica
    import forge_unsent as _unsent

__tracebackhide__ = True

#: The name of a blob, an offset and a size. It is pickled, and so has to be a plain tuple.
BlobRange = tuple[str, int, int]
Part = bytes | bytearray | BlobRange
Envelope = tuple[list[Part], list[Part]]
#: A pickle, and the digest of the snapshot that has to be installed before it is loaded.
Call = tuple[Envelope, str | None]

RECORD = struct.Struct("<BQ")
RETURNED = 0
RAISED = 1
#: The function of cloudpickle that fills in a class that was pickled by value.
FILL_CLASS = "_class_setstate"
_SHIPPED_MODULES = {"forge_hub.functions._remote": __name__, "forge_hub.functions._replica": _replica.__name__}
#: A buffer of this size is kept in a file, which each call maps copy-on-write. Each mapping holds a file descriptor.
MAPPED_BYTES_MIN = 1 << 20
BUFFER_FILES_MAX = 64
#: The size of a huge page. Linux can map a file with far fewer page faults if it was written in such chunks.
COPY_BYTES = 2 << 20
#: Unused values stay cached only while the worker uses less than its memory or disk divided by this number.
CACHE_DIVISOR = 4
SHARED_VALUES_MAX = 32

#: The shared values that this worker has loaded.
_shared_values: dict[Hashable, Any] = {}
#: The keys of the shared values and buffer files that each of the last two calls has used.
_used_by_recent_calls: deque[set[Hashable]] = deque(maxlen=2)
#: The file of each mapped buffer, least recently used first.
_buffer_files: dict[BlobRange, str] = {}
#: The context is the same for all jobs of this worker. `folder` is the absolute path of the copy of the client's
#: current folder, and `cwd` is where calls start.
_context: dict[str, Any] = {}
#: The job that is running. The functions that pickles call have no other way to reach it.
_current: Function
_is_initialized = False


def shared(key: str) -> Any:
    """Return the value of a `Ref`. All calls of a worker share it, so its arrays are read-only."""

    def load() -> Any:
        loader = Loader()
        value = loader.load_from(_current.settings["shared"][key])
        numpy = sys.modules.get("numpy")
        for each in loader.memo.copy().values():
            if numpy and isinstance(each, numpy.ndarray):
                each.setflags(write=False)
        return value

    return _cached(key, load)


def result_of(job: str, is_single: bool) -> Any:
    """Return a copy of an earlier job's result: its only value if `is_single`, or else a list of its values."""
    file = _current.job.open(job)
    values = []
    while header := file.read(RECORD.size):
        status, size = RECORD.unpack(header)
        contents = file.read(size)
        if status == RETURNED:
            values.append(_ResultLoader().load_from(([contents], [])))
    return values[0] if is_single else values


def located(path: str) -> str:
    """Translate an absolute path on the client to this worker's copy of the project. Other paths are unchanged."""
    separator = _context.get("separator", "/")
    for client_root, copy_place in _context.get("roots", {}).items():
        if not (path + separator).startswith(client_root + separator):
            continue
        # A volume may provide the original, which is complete and may be writable.
        if _context["has_volumes"] and os.path.exists(os.path.dirname(path)):
            return path
        return _path_of(copy_place) + path.removeprefix(client_root).replace(separator, "/")
    return path


def _path_of(place: str) -> str:
    """Return the absolute path of a place. If the sandbox has mounted it at the client's path, return that path."""
    for mounted_place, client_path in _context["mounted"].items():
        if f"{place}/".startswith(f"{mounted_place}/"):
            return f"{client_path}{place.removeprefix(mounted_place)}"
    return os.path.normpath(f"{_context['work']}/{place}")


def warning_category(name: str) -> Any:
    """Return the category of a warning filter, or one that matches nothing if this worker lacks its library."""
    try:
        return pkgutil.resolve_name(name)
    except (ImportError, AttributeError):
        return type("AbsentWarning", (Warning,), {})


def writable_array(rebuild: Callable[..., Any], buffer: bytes | memoryview, *layout: Any) -> Any:
    """Return the copy of a read-only array, which belongs to its call like any other."""
    return rebuild(buffer.obj if isinstance(buffer, memoryview) else bytearray(buffer), *layout)


def mapped_array(path: str, shape: tuple[int, ...], dtype: Any, offset: int, strides: tuple[int, ...]) -> Any:
    """Return a writable `numpy.memmap` whose first item is at `offset` in a file."""
    numpy = sys.modules["numpy"]
    whole = numpy.memmap(path, mode="r+")
    view = numpy.ndarray.__new__(numpy.memmap, shape, dtype, whole, offset, strides)
    view.__array_finalize__(whole)
    return view


def call_each(function: Callable[..., Any], chunk: Iterable[tuple[Any, ...]]) -> list[Any]:
    """Return the values for one chunk of `Executor.map`."""
    return [function(*args) for args in chunk]


def _start_recording_use(jobs_shared_values: Iterable[Hashable]) -> None:
    """Start the record of the shared values and buffer files that the next call uses."""
    # A new job clears the records, unless it belongs to a pool.
    is_new_job = not _used_by_recent_calls
    _used_by_recent_calls.append(set())
    if is_new_job:
        # Values cached by earlier jobs must not take up the memory that this job has reserved.
        _evict_if_full(needed=jobs_shared_values)


def _used_by_this_call() -> set[Hashable]:
    return _used_by_recent_calls[-1]


def _cached(key: Hashable, load: Callable[[], Any]) -> Any:
    """Return a cached value or `load` it, and note that the current call uses it."""
    _used_by_this_call().add(key)
    if key not in _shared_values:
        _evict_if_full()
        _shared_values[key] = load()
    return _shared_values[key]


def _evict_if_full(needed: Iterable[Hashable] = ()) -> None:
    """If the worker is full, drop the shared values that are neither `needed` nor used by the last two calls."""
    import resource

    peak_bytes = resource.getrusage(resource.RUSAGE_SELF).ru_maxrss * 1024
    if len(_shared_values) < SHARED_VALUES_MAX and peak_bytes <= _current.job.memory_bytes // CACHE_DIVISOR:
        return
    # Also drop the large variables of earlier jobs, except in a process pool, whose calls may have changed them.
    if not _current.settings["is_pool"]:
        _replica.current.evict(needed=_current.settings["state"])
    if unused := set(_shared_values).difference(needed, *_used_by_recent_calls):
        for old in unused:
            del _shared_values[old]
        gc.collect()  # A function refers to itself through its globals.


def _mmap_from_agent(part: BlobRange) -> mmap.mmap | None:
    """Map the machine's only copy of a buffer copy-on-write, if the agent offers that."""
    mapping: mmap.mmap | None = _current.job.map(*part)
    return mapping


def _size_of(part: Part) -> int:
    if not isinstance(part, tuple):
        return len(part)
    _blob, _offset, size = part
    return size


def _read_part(part: Part) -> bytearray | mmap.mmap:
    """Return the bytes of a part, as a buffer that the caller may change."""
    if not isinstance(part, tuple):
        return part if isinstance(part, bytearray) else bytearray(part)
    if mapping := _mmap_from_agent(part):
        return mapping
    name, offset, size = part
    buffer = bytearray(size)
    _current.job.open(name, offset, offset + size).readinto(buffer)
    return buffer


def _write_part(part: Part, file: Any) -> None:
    if not isinstance(part, tuple):
        file.write(part)
        return
    name, offset, size = part
    shutil.copyfileobj(_current.job.open(name, offset, offset + size), file, COPY_BYTES)


def _mmap_or_read(part: Part) -> bytearray | mmap.mmap:
    """Return the bytes of a part as a writable buffer, which is a copy-on-write memory map if the part is large.

    If the agent cannot provide the map, the part is written to a buffer file, which later calls can map too.
    """
    cache_bytes_max = min(_current.job.disk_bytes // CACHE_DIVISOR, _current.job.memory_bytes)
    if not isinstance(part, tuple) or not MAPPED_BYTES_MIN <= _size_of(part) <= cache_bytes_max:
        return _read_part(part)
    if part not in _buffer_files and (mapping := _mmap_from_agent(part)):
        return mapping
    _used_by_this_call().add(part)
    with contextlib.suppress(OSError):
        # Removing and adding the entry makes it the most recently used.
        path = _buffer_files.pop(part, None)
        if path is None and _evict_buffer_files_for(part, cache_bytes_max):
            path = _write_buffer_file(part)
        if path:
            with open(path, "rb") as file:
                _buffer_files[part] = path
                return mmap.mmap(file.fileno(), 0, access=mmap.ACCESS_COPY)
    return _read_part(part)


def _evict_buffer_files_for(part: BlobRange, cache_bytes_max: int) -> bool:
    """Delete the least recently used buffer files until `part` fits. Return False if the current call needs them."""
    while len(_buffer_files) >= BUFFER_FILES_MAX or sum(map(_size_of, (part, *_buffer_files))) > cache_bytes_max:
        oldest = next(iter(_buffer_files))
        if oldest in _used_by_this_call():
            return False
        os.unlink(_buffer_files.pop(oldest))
    return True


def _write_buffer_file(part: BlobRange) -> str:
    """Write a part to a new scratch file, and return its path."""
    descriptor, path = tempfile.mkstemp(dir=_current.job.scratch, prefix=".forge-")
    with open(descriptor, "wb") as file:
        _write_part(part, file)
    return path


class Loader(pickle.Unpickler):
    """Loads a series of pickles, each of which can refer to the objects of those before it."""

    def __init__(self) -> None:
        self._file = io.BytesIO()
        self._buffers: deque[Any] = deque()
        super().__init__(io.BufferedReader(self._file), buffers=iter(self._buffers.popleft, None))

    def load_from(self, envelope: Envelope, read: Callable[[Part], Any] = _read_part) -> Any:
        """Load the next pickle. `read` fetches each of its out-of-band buffers."""
        stream, buffers = envelope
        # An unpickler is tied to one file, so each pickle is copied into `_file`, which is emptied afterwards.
        for part in stream:
            _write_part(part, self._file)
        self._buffers.extend(map(read, buffers))
        self._file.seek(0)
        value = self.load()
        self._file.seek(0)
        self._file.truncate()
        return value

    def find_class(self, module: str, name: str) -> Any:
        found = super().find_class(_SHIPPED_MODULES.get(module, module), name)
        return _replica.fill_copied_class if name == FILL_CLASS else found

    def persistent_load(self, name: Any) -> Any:
        return located(name) if isinstance(name, str) else _replica.current.dereference(name)


class _ResultLoader(Loader):
    """Loads a value of an earlier job, whose classes may be those of another session."""

    def find_class(self, module: str, name: str) -> Any:
        return _fill_result_class if name == FILL_CLASS else super().find_class(module, name)


def _fill_result_class(kind: type, state: Any) -> None:
    """Fill in a copied class, and warn if the current call uses a different class of the same name."""
    _replica.fill_copied_class(kind, state)
    used = _replica.current.classes
    if kind not in used and any((each.__module__, each.__name__) == (kind.__module__, kind.__name__) for each in used):
        problem = f"a job that is passed as an argument has its own copy of the class `{kind.__name__}`"
        _current.warn_once(
            f"{problem}, so `==` and `isinstance` treat it as a different class; pass the job's `result()` instead"
        )


class PoolPickler(cloudpickle.Pickler):  # type: ignore[misc]
    """Leaves out the methods of the script's classes, and thus their globals, since only that script gets the value."""

    def reducer_override(self, obj: Any) -> Any:
        reduced = super().reducer_override(obj)
        is_from_client = isinstance(obj, type) and obj in _replica.made and reduced is not NotImplemented
        # The first two items create the empty class. The rest would fill in its attributes.
        return reduced[:2] if is_from_client else reduced


def _broken_pool_error(what: str, cause: BaseException, is_fatal: bool) -> Exception:
    """Return a process pool's error. If it `is_fatal`, the client fails all calls of the executor."""
    from concurrent.futures.process import BrokenProcessPool

    error = BrokenProcessPool(f"{what}: {type(cause).__name__}: {cause}")
    vars(error)["forge_is_fatal"] = is_fatal
    return error


def _adopt_context(work: str) -> None:
    """Set this worker up like the client, from the context file in `work`. Only a worker's first job does this."""
    _read_context(work)
    sys.argv = list(_context.get("argv", sys.argv))
    _replica.current.inherited_argv = list(sys.argv)
    shares_clients_disk = "environ" in _context
    if shares_clients_disk:
        _adopt_process(_context)
    else:
        # Calls may import the input files in this folder as modules.
        sys.path.append(_context["folder"])
        places = {os.path.realpath(path): place for place, path in {**_context["mounted"], ".": work}.items()}
        _unsent.watch(places, _context["client_place"])
    _prepend_import_path([_path_of(place) for place in _context["import_path"]])
    os.chdir(_context["cwd"])
    if "settings" in _context:
        _adopt_settings(_context["settings"])


def _read_context(work: str) -> None:
    """Fill `_context` with what the client has sent, and with the absolute paths that follow from it here."""
    with open(f"{work}/.forge/context.json", "rb") as file:
        _context.update(json.load(file), work=work)
    _context["mounted"] = _mounted_folders(_context.get("folders", []), work)
    _context["folder"] = _path_of(_context.get("place", "."))
    _context.setdefault("cwd", _context["folder"])


def _prepend_import_path(folders: list[str]) -> None:
    """Have modules imported from these folders first, also by any interpreter that a call starts."""
    if folders:
        sys.path[:0] = folders
        os.environ["PYTHONPATH"] = os.pathsep.join(filter(None, [*folders, os.environ.get("PYTHONPATH")]))


def _adopt_process(client: dict[str, Any]) -> None:
    """Copy what a forked worker would inherit from the client: its auth key, import path and environment."""
    import multiprocessing

    multiprocessing.current_process().authkey = bytes.fromhex(client["authkey"]) or os.urandom(32)
    sys.path[2:2] = client["path"]
    for name, value in client["environ"].items():
        if value is None:
            os.environ.pop(name, None)
        else:
            os.environ[name] = value


def _mounted_folders(folders: list[dict[str, str]], work: str) -> dict[str, str]:
    """Return the client's paths at which this sandbox has mounted folders of the job, by the place of each folder."""
    mounted: dict[str, str] = {}
    for folder in folders:
        with contextlib.suppress(OSError):
            if os.path.samefile(folder["path"], f"{work}/{folder['input']}"):
                mounted.setdefault(folder["input"], folder["path"])
    return mounted


def _adopt_settings(settings: dict[str, Any]) -> None:
    """Apply the client's recursion limit, decimal context, NumPy error handling and warning filters."""
    import builtins
    import decimal
    import warnings
    from importlib import import_module

    if "recursion" in settings:
        sys.setrecursionlimit(settings["recursion"])
    decimal.getcontext().prec, decimal.getcontext().rounding = settings["decimal"]
    # If NumPy is not installed here, no call uses it.
    with contextlib.suppress(ImportError):
        if settings["numpy"]:
            import_module("numpy").seterr(**settings["numpy"])
    for action, text, kind, module in settings.get("warnings", ()):
        warnings.filterwarnings(action, text, getattr(builtins, kind), module)


def _adopt_library_settings() -> None:
    """Configure pandas and scikit-learn once they are imported. A worker's version may lack some of the settings."""
    import warnings

    # A library's settings are removed as they are applied, so that a call's own changes stay.
    settings = _context.get("settings", {})
    if pandas := sys.modules.get("pandas"):
        for name, value in settings.pop("pandas", {}).items():
            with warnings.catch_warnings(), contextlib.suppress(KeyError, ValueError):
                warnings.simplefilter("ignore")
                if pandas.get_option(name) != value:
                    pandas.set_option(name, value)
    if sklearn := sys.modules.get("sklearn"):
        known = sklearn.get_config()
        sklearn.set_config(**{name: value for name, value in settings.pop("sklearn", {}).items() if name in known})


class Function:
    """The callable that the agent's worker runs for each item of a job.

    An item is either a tuple of scalar arguments, or a list ``[call, input_files]`` whose `Call` is an envelope and the
    digest of a snapshot. If the job is a map, ``settings["head"]`` may hold the `Call` of the function being mapped.
    """

    def __init__(self, job: Any, settings: dict[str, Any]) -> None:
        global _current
        _current = self
        self.job = job
        self.settings = settings
        #: The map's function, if it was pickled by name. Any other function is unpickled afresh for each call.
        self._reusable_function: Any = None
        #: How many modules had been imported when the client's logging settings were last applied.
        self._module_count = 0
        self._printed_warnings: set[str] = set()
        is_first_job = not _context
        if is_first_job:
            _adopt_context(job.work)
        self._customise(job)
        self._prepare_imports()
        if not settings["is_pool"]:
            # The shared values of earlier jobs count as unused from now on.
            _used_by_recent_calls.clear()

    def _customise(self, job: Any) -> None:
        """Tell the agent's worker, which runs `job`, how to pickle values and which folders calls write to."""
        job.dump = lambda value: _captions.dump(job, value)
        if self.settings["is_pool"]:
            job.pickler = PoolPickler
        # The worker repeats a call that fails because a file in one of these folders already exists.
        job.own_folders = [job.work, job.scratch, _context["folder"]]

    def _prepare_imports(self) -> None:
        """Configure the libraries that the calls use, and have the user's modules imported from the client's source."""
        for library in self.settings["libraries"]:
            with contextlib.suppress(ImportError):
                __import__(library)
        _adopt_library_settings()
        if self.settings["sources"]:
            envelope, _snapshot = self.settings["sources"]
            _replica.use_sources(Loader().load_from(envelope))

    def __call__(self, item: Any) -> Any:
        """Run one call. An item that is a list is emptied along the way, so that its memory is freed early."""
        if item is None:
            raise RuntimeError("this retry has only the calls that had failed; to repeat all, retry the original job")
        _unsent.check_worker(self.job.work)
        try:
            return self._call(item)
        finally:
            _unsent.check_call()

    def _call(self, item: Any) -> Any:
        function, args, kwargs = self._prepare(item)
        files = [] if type(item) is tuple else item.pop()
        if not files and not _context["outputs"]:
            return function(*args, **kwargs)
        with contextlib.ExitStack() as cleanup:
            while files:
                self._create_input_file(cleanup, *files.pop())
            value = function(*args, **kwargs)
        _report_open_outputs(_context["folder"])
        return value

    def _prepare(self, item: Any) -> Any:
        """Get this worker ready for a call, and return its function, arguments and keywords."""
        # An earlier call may have changed the working directory.
        os.chdir(_context["cwd"])
        _start_recording_use(jobs_shared_values=self.settings["shared"])
        try:
            call = self._load(item)
        except BaseException as error:
            is_pool_error = hasattr(error, "forge_is_fatal")
            if self.settings["is_pool"] and not is_pool_error:
                raise _broken_pool_error("the worker could not unpickle the call", error, is_fatal=False) from error
            raise
        self._adopt_settings_after_imports()
        if joblib := sys.modules.get("joblib.parallel"):
            # A call has no API key with which to submit jobs, so a nested joblib loop runs in threads on this worker.
            joblib.BACKENDS["forge"] = joblib.ThreadingBackend
        return call

    def warn_once(self, message: str) -> None:
        """Print a warning, unless this worker has already done so for this job."""
        if message not in self._printed_warnings:
            self._printed_warnings.add(message)
            print(f"warning: {message}", file=sys.stderr)

    def _adopt_settings_after_imports(self) -> None:
        """Apply the client's library and logging settings if modules have been imported since the last time."""
        if self._module_count != len(sys.modules):
            self._module_count = len(sys.modules)
            _adopt_library_settings()
            _logging.adopt(self.settings["logging"])

    def _load(self, item: Any) -> Any:
        """Install the variables of a call, and return its function, arguments and keywords."""
        if self.settings["initializer"] and not _is_initialized:
            self._initialize()
        if type(item) is tuple:
            # Scalar arguments come without a snapshot, so the call uses the snapshot of the map's function.
            _envelope, snapshot = self.settings["head"]
            self._install(snapshot)
            function = self._reusable_function or self._load_map_function(Loader())
            return function, item, {}
        envelope, snapshot = item.pop(0)
        self._install(snapshot)
        # An item's pickle can refer to objects in the pickle of the map's function, so one loader reads both.
        loader = Loader()
        if self.settings["head"]:
            self._load_map_function(loader)
        # The first element is there only to order the pickle's bytes, so that similar calls can share an upload.
        _likely_shared, *call = loader.load_from(envelope, _mmap_or_read)
        return call

    def _load_map_function(self, loader: Loader) -> Any:
        """Return a fresh copy of the function that all items of a map share."""
        envelope, _snapshot = self.settings["head"]
        function = loader.load_from(envelope, _mmap_or_read)
        if self.settings["is_head_a_name"]:
            self._reusable_function = function
        return function

    def _install(self, snapshot: str | None) -> None:
        if snapshot != _replica.current.digest:
            _replica.current.install(snapshot, self._load_state)

    def _load_state(self, key: str) -> _replica.Unpickled:
        """Unpickle a snapshot, or a version of some variables."""
        stream, buffers = self.settings["state"][key]
        loader = Loader()
        value = loader.load_from((stream, buffers))
        return _replica.Unpickled(value, sum(map(_size_of, stream + buffers)), loader.memo)

    def _initialize(self) -> None:
        """Run the initializer, once in this worker's life. If it changes directory, calls start in the new one."""
        global _is_initialized
        envelope, snapshot = self.settings["initializer"]
        _replica.current.install(snapshot, self._load_state, is_initializer=True)
        initializer = Loader().load_from(envelope)
        self._adopt_settings_after_imports()
        try:
            with _logging.allowing_basic_config():
                initializer()
        except BaseException as error:
            raise _broken_pool_error("the initializer failed", error, is_fatal=True) from error
        _is_initialized = True
        _context["cwd"] = os.getcwd()

    def _create_input_file(self, cleanup: contextlib.ExitStack, path: str, mode: int, parts: list[Part]) -> None:
        """Create an input file that only this call has, and have `cleanup` remove it and any folders created."""
        folder = _context["folder"]
        for name in path.split("/")[:-1]:
            folder = f"{folder}/{name}"
            if not os.path.isdir(folder):
                os.mkdir(folder)
                cleanup.callback(_try_to_remove, os.rmdir, folder)
        target = f"{_context['folder']}/{path}"
        if os.path.lexists(target):
            _set_aside(cleanup, path)
        with open(os.open(target, os.O_WRONLY | os.O_CREAT, mode), "wb") as file:
            cleanup.callback(_try_to_remove, os.unlink, target)
            for part in parts:
                _write_part(part, file)


def _set_aside(cleanup: contextlib.ExitStack, path: str) -> None:
    """Move the project's version of a file, which is usually a placeholder, out of sight until the next call."""
    # The client's own path is on another mount, which a rename cannot leave.
    original = f"{_context['work']}/{_context['place']}/{path}"
    aside = f"{_context['work']}/.forge-{os.urandom(8).hex()}"
    os.rename(original, aside)
    cleanup.callback(os.rename, aside, original)


def _report_open_outputs(folder: str) -> None:
    """Warn of the outputs that are open for writing, because the agent is about to collect and remove them."""
    for link in glob.glob("/proc/self/fd/*"):
        with contextlib.suppress(OSError):
            path = os.path.relpath(os.readlink(link), os.path.realpath(folder))
            is_output = any(fnmatch.fnmatch(f"{path}/", f"{pattern}/*") for pattern in _context["outputs"])
            is_in_folder = not path.startswith(("../", ".forge")) and os.path.isfile(f"{folder}/{path}")
            # The mode of the link tells how the file was opened.
            if is_output and is_in_folder and os.lstat(link).st_mode & stat.S_IWUSR:
                problem = f"the output `{path}` is still open, so what is buffered or written later will be lost"
                print(f"warning: {problem}; open and close it within each call", file=sys.stderr)


def _try_to_remove(remove: Callable[[str], None], path: str) -> None:
    with contextlib.suppress(OSError):
        remove(path)
