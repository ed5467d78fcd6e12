"""The client: a connection to a cluster, and the jobs that are there."""

from __future__ import annotations

import itertools
import os
import re
import weakref
from collections.abc import Iterable, Mapping, Sequence
from typing import TYPE_CHECKING, Any, NoReturn

from ._runner import Runner, joblib_caller
from .display import _display
from .errors import CallError, JobError, NotFoundError
from .executors import _queue
from .functions import _workers
from .functions._calls import Caller
from .functions._core import error_origins, python_core_of
from .functions._pickling import Ref
from .functions._values import PythonJob
from .jobs import _run
from .jobs._filters import JobFilters, job_query
from .jobs._group import Group
from .jobs._job import Job
from .jobs._tasks import TaskJob
from .kinds import _kinds
from .kinds._results import DECODERS
from .project._host import Host
from .transport import _context
from .transport._transport import PAGE_ITEMS_MAX, Transport

if TYPE_CHECKING:
    from typing_extensions import Self, Unpack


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
        if not client._transport.link.is_closed:  # noqa: SLF001
            return client
    return Client()


def joblib_backend(client: Runner | None = None, **options: Any) -> Any:
    """Return the backend ``"forge"``. This imports joblib."""
    from .executors._joblib import Backend

    return Backend(client or current(), joblib_caller, **options)


class Client(Runner):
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
    #: What workers inherit from this process. Set only if they behave like its children, as with `local`.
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
        self._options = {}
        transport.request("GET", "/v1/projects", query={"limit": 1, "consistency": "local"})
        _clients[next(_serial)] = self

    @property
    def _client(self) -> Client:
        return self

    def _caller(self, method: str) -> Caller:
        return self._new_caller({})

    def _new_caller(self, options: Mapping[str, Any]) -> Caller:
        return Caller(self._transport, self._task_options(options), self._pins_packages, self._host)

    def _task_options(self, options: Mapping[str, Any]) -> dict[str, Any]:
        """Return `TaskOptions` with this client's defaults added."""
        return dict(options)

    @property
    def url(self) -> str:
        """The URL of the node in use."""
        return self._transport.link.url

    def close(self) -> None:
        """Wait for this client's executors, end its idle workers, and disconnect. Other jobs keep running."""
        _queue.close_all(self._transport, abort=False)
        _workers.of_client(self._transport).retire()
        self._transport.close()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, kind: type[BaseException] | None, *_: object) -> None:
        if kind is not None:
            _queue.close_all(self._transport, abort=True)
        self.close()

    def __reduce__(self) -> NoReturn:
        self._transport.__reduce__()

    def __repr__(self) -> str:
        return f"<{type(self).__name__} {self.url}{' (closed)' if self._transport.link.is_closed else ''}>"

    def _repr_html_(self) -> str:
        facts = {"Dashboard": _display.link(self.url, self.url), "Nodes": len(self._transport.link.urls)}
        return _display.card("Forge Hub", facts)

    def put(self, value: object, /) -> Any:
        """Return a `Ref`: a handle to a snapshot of a value, which each worker loads once and its calls share.

        Pass the handle in place of the value. Calls must not change the value, and its NumPy arrays are read-only. It
        is kept in a temporary file, and uploaded with the first job that uses it. The same name means the handle here
        and the value in a call, so a type checker accepts any use of it.

        Examples
        --------
        >>> model = hub.put(load_model())
        >>> hub.map(lambda image: model.predict(image), images)
        """
        return Ref(value)

    def job(self, job: str | BaseException, *, trust: str | Iterable[str] = ()) -> Any:
        """Attach to a job, also to one that another process submitted.

        The result is a `PythonJob` for calls, a `CommandJob` for a program, and otherwise a `Job`. A type checker
        cannot know which, so to have it checked, annotate the variable, as in ``job: CommandJob = hub.job("j12")``.

        Parameters
        ----------
        job : str or exception
            An ID such as ``j1842``, a name, which selects your newest job of that name, or ``"last"`` for your newest
            job. A colleague's job needs its ID. An exception from a call or a job stands for that job.
        trust : str or iterable of str
            The names or IDs of other users whose Python values may be unpickled, which lets them run any code as you.

        Raises
        ------
        NotFoundError
        """
        if isinstance(job, BaseException):
            error = job.__cause__ if isinstance(job.__cause__, CallError) else job
            if not isinstance(error, JobError):
                raise NotFoundError(f"this {type(job).__name__} does not come from a job", "not_found")
            if origin := error_origins.get(error):
                # Attach anew, because an executor's own job handle stops working when the executor is aborted.
                handle = self.job(error.job_id)
                origin.copy_local_state_to(python_core_of(handle))
                return handle
            job = error.job_id
        if not re.fullmatch(r"j\d+", job):
            query = {} if job == "last" else {"name": job}
            found = next(self._transport.items("/v1/jobs", {**query, "owner": "self", "limit": 1}), None)
            if found is None:
                raise NotFoundError(f"none of your jobs matches `{job}`", "not_found", ["`hub.jobs()` lists the jobs"])
            job = found["id"]
        status = self._transport.json("GET", f"/v1/jobs/{job}")
        attached = self._attach(status)
        if isinstance(attached, PythonJob):
            trusted = [trust] if isinstance(trust, str) else trust
            # A user must not be able to impersonate another by choosing the other's ID as a name.
            python_core_of(attached).is_trusted = any(
                user == status.get("owner_id" if re.fullmatch(r"u\d+", user) else "owner") for user in trusted
            )
        return attached

    def jobs(self, *, limit: int | None = 50, **filters: Unpack[JobFilters]) -> list[Job[Any]]:
        """Return the project's jobs that match all `JobFilters`, newest first. With ``limit=None``, return them all."""
        query = job_query(filters) | {"limit": min(limit or PAGE_ITEMS_MAX, PAGE_ITEMS_MAX)}
        return [self._attach(status) for status in itertools.islice(self._transport.items("/v1/jobs", query), limit)]

    def group(self, group: str) -> Group:
        """Return the jobs that were given the option `group`, by its name. A colleague's group needs its ID."""
        return Group(self._transport, group, self._attach)

    def request(self, method: str, path: str, body: Any = None, **query: Any) -> Any:
        """Call any JSON endpoint of the REST API, with this client's retries, and return the parsed response.

        Examples
        --------
        >>> hub.request("GET", "/v1/agents", state="ready")["data"]
        """
        return self._transport.json(method.upper(), path, query=query, body=body)

    def _attach(self, status: Mapping[str, Any]) -> Job[Any]:
        # An imported recheck has only a sample of its tasks, so it has no complete list of values.
        kind: type[Job[Any]] = TaskJob if "recheck_of" in status else _JOB_CLASSES.get(status["kind"], Job)
        job = kind(self._transport, status)
        if isinstance(job, PythonJob):
            python_core_of(job).caller = self._new_caller({})
        return job
