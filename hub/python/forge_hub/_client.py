"""The client: one method for each way to run something."""

from __future__ import annotations

import itertools
import os
import re
import weakref
from collections.abc import Callable, Hashable, Iterable, Mapping, Sequence
from typing import TYPE_CHECKING, Any, NoReturn, ParamSpec, TypeVar

from .display import _display
from .errors import InvalidRequestError, NotFoundError
from .executors import _pool
from .executors._executor import Executor
from .functions._calls import Caller, CallOptions
from .functions._pickling import Ref
from .functions._values import PythonJob
from .jobs import _run
from .jobs._filters import JobFilters, job_query
from .jobs._group import Group
from .jobs._job import Job
from .jobs._options import JobOptions, TaskOptions
from .jobs._tasks import Recheck, TaskJob, TaskTable
from .kinds import _kinds
from .kinds._results import DECODERS, Estimate, Losses, Video
from .project._host import Host
from .transport import _context
from .transport._transport import PAGE_ITEMS_MAX, Transport

if TYPE_CHECKING:
    from typing_extensions import Self, Unpack

P = ParamSpec("P")
T = TypeVar("T")

#: The class that decodes the result of each kind. Other kinds return their result document.
_JOB_CLASSES: dict[str, type[Job[Any]]] = {
    **dict.fromkeys(DECODERS, _kinds.BuiltinJob),
    "command": _run.CommandJob,
    "python": PythonJob,
}

_clients: weakref.WeakValueDictionary[int, Client] = weakref.WeakValueDictionary()
_serial = itertools.count()


def current() -> Client:
    """Return the most recent client that is still open, or else a new `Client()`."""
    for _, client in sorted(_clients.items(), reverse=True):
        if not client._transport.link.is_closed:
            return client
    return Client()


class Client:
    """A connection to a cluster. It follows leader changes, and may be shared between threads.

    Without arguments, it connects to the same cluster as the CLI: that of ``FORGE_URL``, ``FORGE_KEY`` and
    ``FORGE_CA``, or else that of the current context.

    Parameters
    ----------
    url : str or sequence of str, optional
        The URL of at least one node. The others are discovered.
    key : str, optional
        An API key of a project.
    ca : path, optional
        The cluster's CA certificate in PEM format, which is then the only one that is trusted.
    context : str, optional
        The name of one of the CLI's saved contexts, to use instead of the environment.

    Raises
    ------
    UnavailableError
        If no node can be reached.
    AuthenticationError
        If the key or the hub's certificate is not valid.
    """

    #: Whether agents install the caller's versions of packages, because they do not share its interpreter.
    _pins_packages = True
    #: Set if workers are like children of this process.
    _host: Host | None = None

    def __init__(
        self,
        url: str | Sequence[str] | None = None,
        key: str | None = None,
        ca: str | os.PathLike[str] | None = None,
        context: str | None = None,
    ) -> None:
        self._open(Transport(_context.resolve(url, key, ca, context)))

    def _open(self, transport: Transport) -> None:
        self._transport = transport
        transport.request("GET", "/v1/projects", query={"limit": 1, "consistency": "local"})
        _clients[next(_serial)] = self

    def _task_options(self, options: Mapping[str, Any]) -> dict[str, Any]:
        """Return `TaskOptions` with this client's defaults added."""
        return dict(options)

    @property
    def url(self) -> str:
        """The URL of the node in use."""
        return self._transport.link.url

    def close(self) -> None:
        """Shut down this client's executors, which waits for their calls, and disconnect. Other jobs keep running."""
        _pool.close_all(self._transport, abort=False)
        self._transport.close()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, kind: type[BaseException] | None, *_: object) -> None:
        if kind is not None:
            _pool.close_all(self._transport, abort=True)
        self.close()

    def __reduce__(self) -> NoReturn:
        self._transport.__reduce__()

    def __repr__(self) -> str:
        return f"<{type(self).__name__} {self.url}{' (closed)' if self._transport.link.is_closed else ''}>"

    def _repr_html_(self) -> str:
        facts = {"Dashboard": _display.link(self.url, self.url), "Nodes": len(self._transport.link.urls)}
        return _display.card("Forge Hub", facts)

    # Python functions

    def map(
        self,
        function: Callable[..., T],
        items: Iterable[Any],
        /,
        *more_items: Iterable[Any],
        return_exceptions: bool = False,
        progress: bool | None = None,
        **options: Unpack[CallOptions],
    ) -> list[T]:
        """Call a function for each item, and return the values in order.

        The function travels with the local modules that it uses. Each call gets its own copy of its arguments; see
        `put`. Ctrl-C stops waiting, and leaves the job running.

        Parameters
        ----------
        function : callable
        items, *more_items : iterable
            One for each of the function's arguments, as for the built-in `map`.
        return_exceptions : bool
            Return the exception of a call that fails in its place. Otherwise the first one is raised, once all calls
            have finished; see `PythonJob.result`.
        progress : bool, optional
            Whether to show a progress bar. By default, terminals and notebooks get one after half a second.
        **options
            `CallOptions`.

        Examples
        --------
        >>> hub.map(pow, [2, 3], [10, 2], memory="2G", time_limit="5m")
        [1024, 9]
        """
        if options.get("open"):
            raise TypeError("`map` would wait for ever on an open job; use `map_async`")
        job = self.options(**options)._map(function, (items, *more_items))
        return job.result(progress=progress, return_exceptions=return_exceptions) if job else []

    def map_async(
        self,
        function: Callable[..., T],
        items: Iterable[Any],
        /,
        *more_items: Iterable[Any],
        **options: Unpack[CallOptions],
    ) -> PythonJob[list[T]]:
        """Start a `map` of at least one item, and return its job without waiting.

        Examples
        --------
        >>> for position, value in hub.map_async(simulate, rates).as_completed():
        ...     print(rates[position], value)
        """
        if job := self.options(**options)._map(function, (items, *more_items)):
            return job
        raise InvalidRequestError("there are no items", "bad-items", ["a job needs at least one; `map` accepts none"])

    def add(self, job: PythonJob[Any], function: Callable[[Any], Any], items: Iterable[Any], /) -> range:
        """Add calls to a job that `map_async` has left open, and return their positions in its result.

        They have the job's options, environment variables and packages.

        Examples
        --------
        >>> job = hub.map_async(simulate, [0.1, 0.5], open=True)
        >>> hub.add(job, simulate, [0.3])
        range(2, 3)
        >>> job.close().result()
        """
        caller: Caller = job._caller or self.options()
        return caller._add(job, function, items)

    def submit(self, function: Callable[P, T], /, *args: P.args, **kwargs: P.kwargs) -> PythonJob[T]:
        """Start ``function(*args, **kwargs)``, and return its job. All keywords go to the function; see `options`.

        A `PythonJob` among the arguments stands for its result, which does not pass through this process.

        Examples
        --------
        >>> hub.submit(int, "ff", base=16).result()
        255
        """
        return self.options().submit(function, *args, **kwargs)

    def put(self, value: T, /) -> Ref[T]:
        """Return a handle to a snapshot of a value, which each worker loads once and its calls share.

        Pass the handle in place of the value. Calls must not change the value, and its NumPy arrays are read-only. It
        is kept in a temporary file, and uploaded with the first job that uses it.

        Examples
        --------
        >>> model = hub.put(load_model())
        >>> hub.map(lambda image: model.predict(image), images)
        """
        return Ref(value)

    def options(self, **options: Unpack[CallOptions]) -> Caller:
        """Return an object whose `submit` uses these `CallOptions`.

        Examples
        --------
        >>> hub.options(gpu=1, memory="16G").submit(train, epochs=10).result()
        """
        return Caller(self._transport, self._task_options(options), self._pins_packages, self._host)

    def executor(
        self,
        max_workers: int | None = None,
        *,
        initializer: Callable[..., object] | None = None,
        initargs: tuple[Any, ...] = (),
        max_tasks_per_child: int | None = None,
        **options: Unpack[CallOptions],
    ) -> Executor:
        """Return a replacement for a `concurrent.futures.ProcessPoolExecutor`, with workers of its own.

        Parameters
        ----------
        max_workers : int, optional
            The most calls that run at once. By default, as many as the cluster has room for.
        initializer, initargs : callable and tuple, optional
            Each worker calls ``initializer(*initargs)`` before its first call. If that raises, all futures do.
        max_tasks_per_child : int, optional
            Replace a worker after this many calls.
        **options
            `CallOptions`.

        Examples
        --------
        >>> with hub.executor() as pool:
        ...     futures = [pool.submit(simulate, rate) for rate in rates]
        """
        return Executor(self.options(**options), max_workers, initializer, initargs, max_tasks_per_child)

    # Programs

    def run(
        self,
        command: str | Sequence[_run.PathLike],
        *,
        each: Any = None,
        inputs: _run.PathLike | Iterable[_run.PathLike] = (),
        writable_inputs: _run.PathLike | Iterable[_run.PathLike] = (),
        outputs: _run.PathLike | Iterable[_run.PathLike] = (),
        optional_outputs: _run.PathLike | Iterable[_run.PathLike] = (),
        stdout: _run.PathLike | None = None,
        checkpoint: _run.PathLike | Iterable[_run.PathLike] = (),
        deterministic: bool = False,
        reuse: Job[Any] | str | None = None,
        assume_unchanged: bool = False,
        unnumbered: bool = False,
        job: Job[Any] | str | None = None,
        **options: Unpack[TaskOptions],
    ) -> TaskJob[TaskTable]:
        """Start a program, once or for each combination of parameters, like ``forge run``.

        The job's result is the table of its tasks, and `Job.save` downloads their output files.

        Parameters
        ----------
        command : str or sequence of str
            The program and its arguments, with placeholders such as ``{rate}``. A string is split into words, but no
            shell interprets it.
        each : mapping, DataFrame, iterable of dicts, or path of a CSV file, optional
            A table gives one task for each row. A mapping from names to values gives a grid, whose last axis varies
            fastest. Its values are iterables, or strings in the CLI's syntax, such as ``"@scans/*.tif"``. If a
            parameter's values are `Path` objects within the current folder, each task gets its own file.
        inputs : path or iterable of paths
            Files, folders, globs or URLs that every task gets, read-only.
        writable_inputs : path or iterable of paths
            Like `inputs`, but each task gets a private copy that it can change.
        outputs : path or iterable of paths
            Files, folders or globs that the program writes and you want to keep.
        optional_outputs : path or iterable of paths
            Like `outputs`, but a task need not produce them.
        stdout : path, optional
            An output file that receives all of stdout, in place of the log.
        checkpoint : path or iterable of paths
            Where the program saves its state. After exit code 85, it is started again with that, on any agent.
        deterministic : bool
            The program has no side effects, so a slow task may also be started on a second agent.
        reuse : Job or str, optional
            An earlier job. Only the tasks whose command, inputs, image or conda packages differ from its own are run.
            The agents' own programs are not compared; ``job.status()["after"]`` lists what is and what is not.
        assume_unchanged : bool
            Let `reuse` trust that volumes and network data are the same. Required if the tasks have either.
        unnumbered : bool
            Set no ``FORGE_TASK`` and ``FORGE_SEED``, so that `reuse` also covers rows that have moved.
        job : Job or str, optional
            An open job to add the tasks to, in place of starting a new one.
        **options
            `TaskOptions`, except for `verify`. `cpus`, `memory` and `time_limit` can name a column, like ``"{cores}"``.

        Examples
        --------
        >>> job = hub.run("python sim.py {rate} {run}", each={"rate": [0.1, 0.2], "run": range(50)}, inputs="sim.py")
        >>> job.result().to_pandas()
        """
        files = {"input": inputs, "writable-input": writable_inputs, "output": outputs}
        files |= {"optional-output": optional_outputs, "stdout": stdout or (), "checkpoint": checkpoint}
        files["reuse"] = reuse.id if isinstance(reuse, Job) else reuse or ()
        job_id = job.id if isinstance(job, Job) else job
        given = options if job else self._task_options(options)
        switches = ["--deterministic"] * deterministic + ["--unnumbered"] * unnumbered
        switches += ["--assume-unchanged"] * assume_unchanged
        return _run.submit(self._transport, command, each, files, switches, job_id, given)

    # Built-in kinds

    def monte_carlo(self, model: str, **fields: Any) -> Job[Estimate]:
        """Start a Monte Carlo simulation, whose result is an `Estimate`.

        Parameters
        ----------
        model : str
            ``pi``, ``european``, ``asian``, ``barrier``, ``heston``, ``integral``, ``expr``, ``portfolio_var`` or
            ``bootstrap``.
        **fields
            The model's parameters; `samples`, `seed`, `antithetic`, `quantiles`, `hist` (bin edges) and the other
            fields that ``forge submit monte_carlo --help`` lists; and `JobOptions`. Lists may be NumPy arrays.
            pandas objects, DataArrays and dicts are aligned by their labels.

        Examples
        --------
        >>> hub.monte_carlo("expr", expression="max(z0, 0)", samples=1e7, quantiles=[0.99]).result()
        """
        return _kinds.monte_carlo(self._transport, model, fields)

    def matmul(self, a: Any, b: Any, **options: Unpack[JobOptions]) -> Job[Any]:
        """Start the product ``a @ b``. Labelled operands are aligned, and the result keeps their labels.

        Parameters
        ----------
        a, b : array_like, DataFrame, Series, DataArray, or path of a `.npy` matrix
            Two matrices, a matrix and a vector, or two equally long stacks of matrices. The arithmetic is in float64.
        **options
            `JobOptions`. For transposition, scaling and Cholesky factors, use `submit_job` with the kind ``blas``.
        """
        return _kinds.matmul(self._transport, a, b, options)

    def eof(self, data: Any, *, dim: Hashable = "time", **fields: Any) -> Job[Any]:
        """Start an empirical orthogonal function (EOF) analysis.

        The result is an xarray Dataset on the input's coordinates, with ``eof``, ``pc``, ``eigenvalue``,
        ``variance_fraction``, ``north_error`` and ``weight``. For NumPy or pandas, it is a dict of the first five.
        `Job.save` downloads all output files, including any reconstruction.

        Parameters
        ----------
        data : DataArray, DataFrame, ndarray, path, or an iterable of them
            The field, or its consecutive parts or ensemble members. An array's first axis is time.
        dim : str
            The dimension of a DataArray's samples.
        **fields
            `modes`, `deseasonalize`, `detrend`, `area` and the other fields that ``forge submit climate_pca --help``
            lists, and `JobOptions`.

        Examples
        --------
        >>> hub.eof(dataset["sst"], modes=5, deseasonalize="monthly").result()["eof"].sel(mode=1).plot()
        """
        return _kinds.eof(self._transport, data, dim, fields)

    def cat_model(self, tracks: Any, exposure: Any, **fields: Any) -> Job[Losses]:
        """Start a tropical cyclone catastrophe model, whose result is `Losses`. Reading that needs pandas.

        Parameters
        ----------
        tracks : DataFrame or path
            Storm tracks, as IBTrACS, HURDAT2, STORM, IRIS or a plain table, whose columns `tracks_columns` can name.
        exposure : DataFrame or path
            OED locations, or the columns ``lat``, ``lon`` and ``value``.
        **fields
            `members`, `years_simulated`, `return_periods` and the other fields that ``forge submit cat_model --help``
            lists, and `JobOptions`.
        """
        return self.submit_job("cat_model", tracks=tracks, exposure=exposure, **fields)

    def transcode(self, source: _run.PathLike, **fields: Any) -> Job[Video]:
        """Start transcoding a video, whose result is a `Video`. Agents need ffmpeg.

        Parameters
        ----------
        source : path
        **fields
            `video`, `audio`, `container` and the other fields that ``forge submit ffmpeg --help`` lists, and
            `JobOptions`.

        Examples
        --------
        >>> hub.transcode("talk.mov", video={"height": 720, "args": {"crf": 20}}).result().save("talk.mp4")
        """
        return self.submit_job("ffmpeg", input=source, **fields)

    def submit_job(self, kind: str, /, **fields: Any) -> Job[Any]:
        """Start a job of a built-in kind from the fields of its spec and `JobOptions`, like ``forge submit``.

        A field that is a file accepts a path, an array or a DataFrame, which is uploaded, as well as a blob's digest
        and a finished job's output file, such as ``"j12:C.npy"``.

        Examples
        --------
        >>> hub.submit_job("blas", op="cholesky", A=covariance).result()
        """
        status, label = _kinds.submit(self._transport, kind, fields)
        return _kinds.BuiltinJob(self._transport, status, label) if label else self._attach(status)

    # Existing jobs

    def job(self, job: str, *, trust: str | Iterable[str] = ()) -> Job[Any]:
        """Attach to a job, also to one that another process submitted.

        Parameters
        ----------
        job : str
            An ID such as ``j1842``, a name, which selects your newest job of that name, or ``"last"`` for your newest
            job. A colleague's job needs its ID.
        trust : str or iterable of str
            The names or IDs of other users whose Python values may be unpickled, which lets them run any code as you.

        Raises
        ------
        NotFoundError
        """
        if not re.fullmatch(r"j\d+", job):
            query = {} if job == "last" else {"name": job}
            found = next(self._transport.items("/v1/jobs", {**query, "owner": "self", "limit": 1}), None)
            if found is None:
                raise NotFoundError(f"none of your jobs matches `{job}`", "not-found", ["`hub.jobs()` lists the jobs"])
            job = found["id"]
        status = self._transport.json("GET", f"/v1/jobs/{job}")
        attached = self._attach(status)
        if isinstance(attached, PythonJob):
            trusted = [trust] if isinstance(trust, str) else trust
            # A user must not pass for another by taking that one's ID as a name.
            attached._is_trusted = any(
                user == status.get("owner_id" if re.fullmatch(r"u\d+", user) else "owner") for user in trusted
            )
        return attached

    def jobs(self, *, limit: int | None = 50, **filters: Unpack[JobFilters]) -> list[Job[Any]]:
        """Return the project's jobs that match all `JobFilters`, newest first. With ``limit=None``, return them all."""
        query = job_query(filters) | {"limit": min(limit or PAGE_ITEMS_MAX, PAGE_ITEMS_MAX)}
        return [self._attach(status) for status in itertools.islice(self._transport.items("/v1/jobs", query), limit)]

    def group(self, group: str) -> Group:
        """Return the jobs that were submitted with ``group=NAME``, by that name. A colleague's group needs its ID."""
        return Group(self._transport, group, self._attach)

    def request(self, method: str, path: str, body: Any = None, **query: Any) -> Any:
        """Call any JSON endpoint of the REST API, with this client's retries, and return the parsed response.

        Examples
        --------
        >>> hub.request("GET", "/v1/agents", state="ready")["data"]
        """
        return self._transport.json(method.upper(), path, query=query, body=body)

    def _attach(self, status: Mapping[str, Any]) -> Job[Any]:
        kind: type[Job[Any]] = Recheck if "recheck_of" in status else _JOB_CLASSES.get(status["kind"], Job)
        return kind(self._transport, status)
