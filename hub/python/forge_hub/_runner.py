"""The ways to start a job, and the options that apply to each."""

from __future__ import annotations

import copy
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Any, NoReturn, ParamSpec, TypeVar

from ._help import with_fields
from .errors import InvalidRequestError
from .executors._executor import Executor
from .executors._pool import Pool
from .files._destination import WorkdirDestination
from .files._inputs import PathLike, Paths, listed
from .functions import _keywords
from .functions._calls import Caller
from .functions._values import PythonJob
from .jobs import _options, _run
from .jobs._job import Job, core_of
from .jobs._options import CallOptions
from .jobs._run import CommandJob
from .kinds._methods import Kinds
from .transport._transport import Transport

if TYPE_CHECKING:
    from typing_extensions import Unpack

    from ._client import Client

P = ParamSpec("P")
T = TypeVar("T")

_CALL_OPTIONS = _options.ALL_OPTIONS - _options.PROGRAM_SETTINGS
#: The options that each method honours. It rejects the others.
_APPLICABLE = {
    "map": _CALL_OPTIONS - {"open", "idle_timeout"},
    "map_async": _CALL_OPTIONS,
    "submit": _CALL_OPTIONS - {"open", "idle_timeout"},
    "executor": _CALL_OPTIONS - {"open", "max_concurrency", "progress", "return_exceptions", "verify"},
    "run": _options.ALL_OPTIONS - {"batch_size", "logs", "return_exceptions", "send"},
    "kinds": _options.JobOptions.__optional_keys__ | _options.JOB_SETTINGS,
}
#: What to use in place of an option that a method rejects.
_ALTERNATIVES = {
    ("executor", "max_concurrency"): "limit the number of workers",
    ("executor", "verify"): "executors and joblib need each value before their job can be verified, so use `map`",
    ("kinds", "seed"): "pass a kind's own `seed` to its method",
    ("kinds", "outputs"): "pass a kind's own `outputs` to its method",
    ("kinds", "time_limit"): "use `deadline`",
}


class Runner:
    """Starts jobs with certain options. `options` returns one, and a `Client` is one without options.

    It never changes, so it can be kept and shared between threads. A method raises `TypeError` if one of the options
    does not apply to it.
    """

    def __init__(self, client: Client, options: Mapping[str, Any]) -> None:
        self._parent = client
        # A client is the runner that has the connection and the defaults, which all others share.
        root: Runner = client
        self._transport: Transport = root._transport
        self._task_options: Callable[[Mapping[str, Any]], dict[str, Any]] = root._task_options
        self._new_caller: Callable[[Mapping[str, Any]], Caller] = root._new_caller
        self._options = options
        #: The `Caller` is reused between jobs, because it has already resolved their image or conda packages.
        self._cached_caller: Caller | None = None

    def __repr__(self) -> str:
        # The values of environment variables are private.
        shown = (f"{name}={'...' if name == 'env' else repr(value)}" for name, value in self._options.items())
        return f"{self._client!r}.options({', '.join(shown)})"

    @with_fields
    def options(self, **options: Unpack[CallOptions]) -> Runner:
        """Return a `Runner` that starts its jobs with these options, in addition to any that this one has.

        Parameters
        ----------
        **options
            `JobOptions` for any job, `TaskOptions` for programs and functions, and `CallOptions` for functions,
            all of which `help` lists here.
            A value replaces an earlier one of the same option, and None restores the default.

        Examples
        --------
        >>> large = hub.options(gpu=1, memory="16G")
        >>> large.map(train, rates, epochs=10)
        >>> large.options(time_limit="8h").run("python train.py", inputs="train.py")
        """
        merged = dict(self._options) | {name: _snapshot(value) for name, value in _options.flatten(options).items()}
        _options.validate(merged)
        return Runner(self._client, {name: value for name, value in merged.items() if value is not None})

    def map(
        self, function: Callable[..., T], items: Iterable[Any], /, *more_items: Iterable[Any], **kwargs: Any
    ) -> list[T]:
        """Call a function for each item, and return the values in order.

        The function travels with the local modules that it uses. Each call gets its own copy of its arguments; see
        `Client.put`. If calls fail, the first exception is raised once all have finished; see `PythonJob.result`.
        Ctrl-C stops waiting, and leaves the job running.

        Parameters
        ----------
        function : callable
        items, *more_items : iterable
            One for each of the function's positional arguments, as for the built-in `map`.
        **kwargs
            Keyword arguments for every call. The job's own options go to `options`.

        Examples
        --------
        >>> hub.map(int, ["ff", "10"], base=16)
        [255, 16]
        >>> hub.options(memory="2G", time_limit="5m").map(pow, [2, 3], [10, 2])
        [1024, 9]
        """
        function = _keywords.bind(function, kwargs)
        job = self._caller("map").start_map(function, (items, *more_items))
        return job.result() if job else []

    def map_async(
        self, function: Callable[..., T], items: Iterable[Any], /, *more_items: Iterable[Any], **kwargs: Any
    ) -> PythonJob[list[T]]:
        """Start a `map` of at least one item, and return its job without waiting.

        Examples
        --------
        >>> for position, value in hub.map_async(simulate, rates).as_completed():
        ...     print(rates[position], value)
        >>> values = await hub.map_async(simulate, rates)
        """
        function = _keywords.bind(function, kwargs)
        if job := self._caller("map_async").start_map(function, (items, *more_items)):
            return job
        raise InvalidRequestError(
            "there are no items",
            "bad_items",
            ["a job needs at least one item; unlike `map_async`, `map` accepts an empty list"],
        )

    def submit(self, function: Callable[P, T], /, *args: P.args, **kwargs: P.kwargs) -> PythonJob[T]:
        """Start ``function(*args, **kwargs)``, and return its job. All keywords go to the function; see `options`.

        A `PythonJob` among the arguments stands for its result, which does not pass through this process.

        Examples
        --------
        >>> hub.submit(int, "ff", base=16).result()
        255
        """
        _keywords.check(function, kwargs)
        return self._caller("submit").submit(function, *args, **kwargs)

    def executor(
        self,
        max_workers: int | None = None,
        *,
        initializer: Callable[..., object] | None = None,
        initargs: tuple[Any, ...] = (),
        max_tasks_per_child: int | None = None,
        **misplaced: NoReturn,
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

        Examples
        --------
        >>> with hub.options(memory="2G").executor() as pool:
        ...     futures = [pool.submit(simulate, rate) for rate in rates]
        """
        _options.reject_keywords("executor", misplaced)
        return Executor(self._caller("executor"), max_workers, initializer, initargs, max_tasks_per_child)

    def pool(
        self,
        processes: int | None = None,
        initializer: Callable[..., object] | None = None,
        initargs: Iterable[Any] = (),
        maxtasksperchild: int | None = None,
        **misplaced: NoReturn,
    ) -> Pool:
        """Return a replacement for a `multiprocessing.Pool`. Its arguments and options are those of an `executor`.

        Examples
        --------
        >>> with hub.pool() as pool:
        ...     pool.starmap(pow, [(2, 10), (3, 2)])
        [1024, 9]
        """
        _options.reject_keywords("pool", misplaced)
        if processes is not None and processes < 1:
            raise ValueError("processes must be at least 1")
        if maxtasksperchild is not None and not (isinstance(maxtasksperchild, int) and maxtasksperchild > 0):
            raise ValueError("maxtasksperchild must be a positive int or None")
        caller = self._caller("executor")
        executor = Executor(caller, processes, initializer, tuple(initargs), maxtasksperchild)
        return Pool(executor, has_per_call_files=any(map(callable, caller.inputs)))

    def run(
        self,
        command: str | Sequence[PathLike],
        *,
        each: Any = None,
        inputs: Paths = (),
        outputs: Paths = (),
        stdout: PathLike | None = None,
        checkpoint: Paths = (),
        reuse: Job[Any] | str | None = None,
        **misplaced: NoReturn,
    ) -> CommandJob:
        """Start a program, once or for each combination of parameters, like ``forge run``.

        The job's result is the table of its tasks, and `Job.save` downloads their output files. The `options` `cpus`,
        `memory` and `time_limit` can name a column, like ``"{cpus}"``. Files in the options add to those given here.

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
            Files, folders, globs or URLs that every task gets, read-only. With ``"PATH:rw"``, each gets its own copy.
        outputs : path or iterable of paths
            Files, folders or globs that the program writes and you want to keep.
        stdout : path, optional
            An output file that receives all of stdout, in place of the log.
        checkpoint : path or iterable of paths
            Where the program saves its state. After exit code 85, it is started again with that, on any agent.
        reuse : Job or str, optional
            An earlier job. Only the tasks whose command, inputs, image or packages differ from its own are run.
            The agents' own programs are not compared; ``job.status()["after"]`` lists what is and what is not.

        Examples
        --------
        >>> job = hub.run("python sim.py {rate} {run}", each={"rate": [0.1, 0.2], "run": range(50)}, inputs="sim.py")
        >>> job.result().to_pandas()
        """
        _options.reject_keywords("run", misplaced)
        options = self._task_options(self._options_for("run"))
        progress = options.pop("progress", None)
        workdir = Path(options.pop("workdir")).expanduser().resolve() if "workdir" in options else None
        flags = _run.file_flags(
            workdir=workdir,
            inputs=[*listed(options.pop("inputs", None)), *listed(inputs)],
            outputs=[*listed(options.pop("outputs", None)), *listed(outputs)],
            stdout=stdout,
            checkpoint=checkpoint,
        )
        flags += _run.package_flags(options.pop("packages", False))
        if reuse:
            flags.append(f"--reuse={reuse.id if isinstance(reuse, Job) else reuse}")
        transport = self._transport
        job = CommandJob(transport, _run.submit(transport, command, each, flags, options))
        core_of(job).progress = progress
        if workdir:
            core_of(job).workdir = WorkdirDestination(workdir)
            transport.link.jobs_with_files[job.id] = core_of(job)
        return job

    @property
    def kinds(self) -> Kinds:
        """The built-in kinds: `monte_carlo`, `blas`, `climate_pca`, `cat_model` and `ffmpeg`."""
        return Kinds(self._transport, lambda: self._options_for("kinds"))

    @property
    def _client(self) -> Client:
        return self._parent

    def _options_for(self, method: str) -> dict[str, Any]:
        """Return a copy of the options. Raises `TypeError` if one does not apply to the method."""
        for name in self._options:
            if name not in _APPLICABLE[method]:
                others = ", ".join(f"`{other}`" for other, names in _APPLICABLE.items() if name in names)
                removal = f"set={{'{name}': None}}" if name in _options.SETTINGS else f"{name}=None"
                fix = _ALTERNATIVES.get((method, name), f"remove it, for example with `.options({removal})`")
                raise TypeError(f"the option `{name}` does not apply to `{method}`, only to {others}; {fix}")
        return dict(self._options)

    def _caller(self, method: str) -> Caller:
        options = self._options_for(method)
        if self._cached_caller is None:
            self._cached_caller = self._new_caller(options)
        return self._cached_caller


def joblib_caller(runner: Runner, options: dict[str, Any], default_env: dict[str, Any]) -> Caller:
    """Return the caller for a joblib backend, whose options override those of `runner`."""
    runner = runner.options(**options)
    if default_env:
        runner = runner.options(env=default_env | runner._options.get("env", {}))  # noqa: SLF001
    return runner._caller("executor")  # noqa: SLF001


def _snapshot(value: Any) -> Any:
    """Return an option's value in a form that several jobs can read, and that its owner can no longer change."""
    if isinstance(value, Iterator):
        return list(value)
    if isinstance(value, Mapping):
        return dict(value)
    return copy.copy(value) if isinstance(value, (list, set)) else value
