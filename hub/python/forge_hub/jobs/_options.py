"""The options of jobs, and their place in a submission."""

from __future__ import annotations

import difflib
import math
import numbers
import os
import re
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from datetime import timedelta
from decimal import Decimal
from types import ModuleType
from typing import Any, Protocol, TypedDict

from ..errors import InvalidRequestError
from ..files._inputs import PathLike, Paths

Size = int | float | str
Duration = int | float | str | timedelta

#: Minimum size of a reservation. A smaller value almost certainly means that the unit was forgotten.
RESERVATION_BYTES_MIN = 1_000_000


class HasId(Protocol):
    """A job."""

    id: str


class JobOptions(TypedDict, total=False):
    """The options of every job, for `Runner.options`.

    Attributes
    ----------
    name : str
    group : str
        Add the job to your group of this name, which is one row in job lists. See `Client.group`.
    labels : mapping of str to str
    priority : int
        Each step doubles the job's part of its owner's share.
    cpus : int
        CPUs to reserve for each task, by default one.
    memory, disk : int or str
        Memory and disk space to reserve for each task, in bytes or like ``"2G"`` or ``"512MiB"``.
        On a cluster, your own code gets 1 GiB of memory by default, or 4 GiB per GPU.
    gpu : int, float or str
        A count, a share of one GPU (0.5, 0.25 or 0.125), a model, or ``"MODEL:COUNT:MEMORY"``.
    regions, software : str or sequence of str
        Use only agents that are in one of these regions, and have all of this software.
    max_credits : number or str
        Spending limit.
    deadline : float, str or timedelta
        Fail if the job has not finished this long after its submission, in seconds or like ``"2h"``.
    max_concurrency : int
        Run at most this many tasks at a time.
    allow_wait : bool
        Wait for credits and matching agents instead of failing.
    after : Job, str, or a sequence of them
        Start once these jobs have succeeded. Calls do not get their files.
    after_any : Job, str, or a sequence of them
        Start once these jobs have finished, even if they fail.
    verify : str or mapping
        ``"none"``, ``"standard"``, ``"critical"``, or the REST API's object. Your own code is verified
        only on request. It must be deterministic, and its results appear once the whole job has been verified.
    progress : bool
        Whether waiting shows a progress bar. By default, terminals and notebooks get one, except with ``await``.
    set : mapping
        Rarely needed fields, as with ``forge run --set``: `agent_retries` and `cpu_class`; for your own code,
        `optional_outputs`, `seed`, `grace_period`, `idle_timeout` and `log_limit_bytes`; and for programs, `speculate`,
        `unnumbered` and `assume_unchanged`. Each replaces an earlier value of its field.
    """

    name: str | None
    group: str | None
    labels: Mapping[str, str] | None
    priority: int | None
    cpus: int | str | None
    memory: Size | None
    disk: Size | None
    gpu: float | str | None
    regions: str | Sequence[str] | None
    software: str | Sequence[str] | None
    max_credits: int | float | str | Decimal | None
    deadline: Duration | None
    max_concurrency: int | None
    allow_wait: bool | None
    after: HasId | str | Sequence[HasId | str] | None
    after_any: HasId | str | Sequence[HasId | str] | None
    verify: str | Mapping[str, Any] | None
    progress: bool | None
    set: Mapping[str, Any] | None


class TaskOptions(JobOptions, total=False):
    """The options of the jobs that run your own code, in addition to `JobOptions`.

    Attributes
    ----------
    time_limit : float, str or timedelta
        How long one call or task may run, in seconds or like ``"2h"``.
    open : bool
        Keep the job open for more tasks, until `TaskJob.close`. See `PythonJob.add` and `CommandJob.add`.
    retries : int
        How many more times a task that fails is run.
    max_failures : int
        Stop the job once this many tasks have failed.
    max_memory : int or str
        Run a task that is out of memory again with twice as much, up to this.
    env : mapping of str to str
        Environment variables. Only your API key can see their values, which are deleted with the job.
    secrets : sequence of str
        Names of environment variables that the agent's owner provides, and that the hub never sees.
    volumes : str or sequence of str
        Folders that the agent's owner offers, as ``"NAME"`` or ``"NAME:rw"``. Each is in the working directory.
    in_place : bool
        Run in the current folder itself, with your environment and interpreter, on machines that share its disk.
    image : str or path
        A container image in a registry or an archive. For a function, it needs your minor version of Python.
    conda : str, path, or a sequence of them
        Conda packages such as ``"gdal>=3.9"``, or an environment file. For a function, your Python is added.
    network : bool
        Allow network access.
    """

    time_limit: Duration | None
    open: bool | None
    retries: int | None
    max_failures: int | None
    max_memory: Size | None
    env: Mapping[str, str] | None
    secrets: Sequence[str] | None
    volumes: str | Sequence[str] | None
    in_place: bool | None
    image: str | os.PathLike[str] | None
    conda: str | os.PathLike[str] | Sequence[str | os.PathLike[str]] | None
    network: bool | None


class CallOptions(TaskOptions, total=False):
    """The options of the jobs that call Python functions, in addition to `TaskOptions`.

    Attributes
    ----------
    workdir : path
        Run in a writable copy of this folder, which a worker's calls share. What they create or change comes back
        when the job has ended, so executors and pools reject it. It also applies to `Runner.run`.
    inputs : path, callable, or an iterable of them
        Files, folders or globs that every call finds in its working directory, read-only. A callable gets the
        arguments of each call, with those keywords that it accepts, and returns the paths that only that call needs.
    outputs : path or iterable of paths
        Files, folders or globs that each call writes. They are saved in the current folder along with its value.
    packages : sequence of str, or False
        Agents install your versions of the packages that the function uses. Requirements such as ``"numpy>=2"`` add
        to those, or override them. False uses an agent's interpreter as it is, which is the default for `local`.
        A program gets only what you name: requirements, requirements files or a project's folder.
    batch_size : int
        The most calls that go to a worker together once they have proved to be short, up to 1,000. It changes no
        outcome. By default, it is the number of items divided by 4,096, and 100 for an executor.
    logs : bool
        Whether to show what the calls print. The default is True.
    return_exceptions : bool
        Return the exception of a call that fails in place of its value, instead of raising it.
    send : module, str, or a sequence of them
        Also send your values of these modules or variables, such as ``"config"``, ``"config.RATE"`` or the name of a
        global of the script.
    """

    workdir: PathLike | None
    inputs: PathLike | Callable[..., Paths] | Iterable[PathLike | Callable[..., Paths]] | None
    outputs: Paths | None
    packages: Sequence[str] | bool | None
    batch_size: int | None
    logs: bool | None
    return_exceptions: bool | None
    send: ModuleType | str | Sequence[ModuleType | str] | None


def size_bytes(value: Size) -> int:
    """Return a size in bytes. As in the CLI, ``G`` is 10⁹ and ``GiB`` is 2³⁰."""
    if not isinstance(value, str):
        return math.ceil(value)
    match = re.fullmatch(r"(\d+(?:\.\d+)?) *(?:([kmgt])(i?))?b?", value.strip().lower())
    if not match:
        raise ValueError("expected a size such as '2G' or '512MiB'")
    number, prefix, binary = match.groups()
    factor: int = (1024 if binary else 1000) ** (" kmgt".index(prefix or " "))
    return math.ceil(Decimal(number) * factor)


def _reservation(value: Size) -> int | str:
    if isinstance(value, str) and value.startswith("{"):  # A column of the table
        return value
    if (size := size_bytes(value)) < RESERVATION_BYTES_MIN:
        raise ValueError("a number is a size in bytes; add a unit, as in '2G'")
    return size


def _duration(value: Duration) -> str:
    if isinstance(value, str):
        return value
    return f"{math.ceil((value.total_seconds() if isinstance(value, timedelta) else value) * 1000)}ms"


def as_list(value: Any) -> list[Any]:
    return list(value) if isinstance(value, Collection) and not isinstance(value, str) else [value]


def _strings(value: Mapping[str, Any]) -> dict[str, str]:
    return {name: str(text) for name, text in dict(value).items()}


def _software(value: Any) -> Any:
    """Return an `image` or `conda` option as the values of its CLI flag, unless it is already resolved."""
    return value if isinstance(value, dict) else [os.fspath(part) for part in as_list(value)]


def _after(jobs: Any, **fields: bool) -> list[dict[str, Any]]:
    return [{"job": getattr(job, "id", job), **fields} for job in as_list(jobs)]


def _verify(value: str | Mapping[str, Any]) -> Mapping[str, Any]:
    return {"mode": value} if isinstance(value, str) else dict(value)


def _same(value: Any) -> Any:
    return value


#: For each option, its path in the submission and the conversion of its value.
_FIELDS: dict[str, tuple[str, Callable[[Any], Any]]] = {
    "name": ("name", _same),
    "group": ("group", _same),
    "labels": ("labels", _strings),
    "priority": ("priority", _same),
    "cpus": ("requirements.cpus", _same),
    "memory": ("requirements.memory_bytes", _reservation),
    "disk": ("requirements.disk_bytes", _reservation),
    "gpu": (
        "requirements.gpu",
        lambda gpu: (f"{float(gpu):g}" if gpu else None) if isinstance(gpu, numbers.Real) else gpu,
    ),
    "regions": ("requirements.regions", as_list),
    "software": ("requirements.software", as_list),
    "cpu_class": ("requirements.cpu_class", _same),
    "max_credits": ("limits.max_credits", lambda credits: credits if isinstance(credits, str) else f"{credits:.6f}"),
    "deadline": ("limits.deadline", _duration),
    "idle_timeout": ("limits.idle_timeout", _duration),
    "agent_retries": ("limits.agent_retries", _same),
    "max_concurrency": ("limits.max_concurrency", _same),
    "open": ("open", _same),
    "allow_wait": ("allow_wait", _same),
    "after": ("after", _after),
    "after_any": ("after", lambda jobs: _after(jobs, accepts_failure=True)),
    "verify": ("verify", _verify),
    "time_limit": ("spec.time_limit", _duration),
    "grace_period": ("spec.grace_period", _duration),
    "retries": ("spec.retries", _same),
    "max_failures": ("spec.max_failures", _same),
    "max_memory": ("spec.max_memory_bytes", _reservation),
    "env": ("spec.env", _strings),
    "secrets": ("spec.secrets", as_list),
    "volumes": ("spec.volumes", as_list),
    "image": ("spec.image", _software),
    "conda": ("spec.conda", _software),
    "network": ("spec.network", _same),
    "seed": ("spec.seed", _same),
    "log_limit_bytes": ("spec.log_limit_bytes", size_bytes),
}
OPTIONS = frozenset(_FIELDS)
#: The fields of the option `set`: for any job, for programs only, and all of them. Internally, each is an option.
JOB_SETTINGS = frozenset({"agent_retries", "cpu_class"})
PROGRAM_SETTINGS = frozenset({"assume_unchanged", "speculate", "unnumbered"})
SETTINGS = (
    JOB_SETTINGS | PROGRAM_SETTINGS | {"grace_period", "idle_timeout", "log_limit_bytes", "optional_outputs", "seed"}
)
JOB_OPTIONS = (JobOptions.__optional_keys__ & OPTIONS) | JOB_SETTINGS
#: The options that go to the hub, and those that the client applies itself.
ALL_OPTIONS = CallOptions.__optional_keys__ | SETTINGS
RETRY_OPTIONS = OPTIONS - {"group", "verify", "env", "seed", "open", "image", "conda"}
_LIMITS = {name for name in OPTIONS if _FIELDS[name][0].startswith("limits.")}
UPDATE_OPTIONS = {"name", "labels", "priority", "time_limit"} | _LIMITS


def convert(options: Mapping[str, Any], allowed: Collection[str] = _FIELDS) -> dict[str, Any]:
    """Return the options that are not None, with their values as the hub expects them.

    Raises `TypeError` for a name that is not allowed, and `InvalidRequestError` for an invalid value.
    """
    converted = {}
    for name, value in options.items():
        if name not in allowed:
            close = difflib.get_close_matches(name, allowed, 1)
            hint = f"did you mean `{close[0]}`?" if close else f"expected one of {', '.join(sorted(allowed))}"
            raise TypeError(f"unknown option `{name}`; {hint}")
        try:
            converted[name] = None if value is None else _FIELDS[name][1](value)
        except (TypeError, ValueError, OverflowError) as error:
            raise InvalidRequestError(f"invalid {name}={value!r}: {error}", "invalid_request") from None
    return {name: value for name, value in converted.items() if value is not None}


def flatten(options: Mapping[str, Any]) -> dict[str, Any]:
    """Return the options with the fields of `set` in its place. Raises `TypeError` for a misplaced name."""
    flat = dict(options)
    settings = flat.pop("set", {})
    for name in flat:
        if name in SETTINGS:
            raise TypeError(f"`{name}` is not an option; use `set={{'{name}': ...}}`")
    if unknown := set(settings or ()) - SETTINGS:
        raise TypeError(f"`set` has no field `{min(unknown)}`; expected one of {', '.join(sorted(SETTINGS))}")
    return flat | (dict.fromkeys(SETTINGS) if settings is None else dict(settings))


def validate(options: Mapping[str, Any]) -> None:
    """Raise like `convert`, but accept the options that the client applies itself."""
    convert({name: value if name in OPTIONS else None for name, value in options.items()}, ALL_OPTIONS)


def reject_keywords(function: str, names: Collection[str]) -> None:
    """Raise `TypeError` if there are any `names`, which a function does not accept. Say where an option belongs."""
    if not names:
        return
    name = min(names)
    message = f"{function}() got an unexpected keyword argument '{name}'"
    if close := difflib.get_close_matches(name, ALL_OPTIONS, 1, cutoff=0.85):
        option = f"set={{'{close[0]}': ...}}" if close[0] in SETTINGS else f"{close[0]}=..."
        message += f"; to set the job's option, use `hub.options({option})`"
    raise TypeError(message)


def place(body: dict[str, Any], options: Mapping[str, Any], allowed: Collection[str] = _FIELDS) -> dict[str, Any]:
    """Convert the options, put them into a request body, and return it."""
    for name, value in convert(options, allowed).items():
        section, _, field = _FIELDS[name][0].rpartition(".")
        value = [*body.get(field, ()), *value] if field == "after" else value
        (body.setdefault(section, {}) if section else body)[field] = value
    return body


def submission(kind: str, spec: Mapping[str, Any], options: Mapping[str, Any]) -> dict[str, Any]:
    """Return the body of ``POST /v1/jobs``. `options` are `TaskOptions`."""
    return place({"kind": kind, "spec": dict(spec)}, options)
