"""The client: one method for each way to run something."""

from __future__ import annotations

import itertools
import os
import re
import weakref
from collections.abc import Mapping, Sequence
from typing import TYPE_CHECKING, Any

from . import _context, _display
from ._job import Job
from ._transport import PAGE_ITEMS_MAX, Transport
from .errors import NotFoundError

if TYPE_CHECKING:
    from typing_extensions import Self

#: The class that decodes the result of each kind. Other kinds return their result document.
_JOB_CLASSES: dict[str, type[Job[Any]]] = {}

_clients: weakref.WeakValueDictionary[int, Client] = weakref.WeakValueDictionary()
_serial = itertools.count()


def current() -> Client:
    """Return the most recent client that is still open, or else a new `Client()`."""
    for _, client in sorted(_clients.items(), reverse=True):
        if not client._transport.closed:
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
        return self._transport.url

    def close(self) -> None:
        """Close the connections. Jobs keep running."""
        self._transport.close()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def __repr__(self) -> str:
        return f"<{type(self).__name__} {self.url}{' (closed)' if self._transport.closed else ''}>"

    def _repr_html_(self) -> str:
        facts = {"Dashboard": _display.link(self.url, self.url), "Nodes": len(self._transport.urls)}
        return _display.card("Forge Hub", facts)

    # Python functions

    # Programs

    # Built-in kinds

    # Existing jobs

    def job(self, job: str) -> Job[Any]:
        """Attach to a job, also to one that another process submitted.

        Parameters
        ----------
        job : str
            An ID such as ``j1842``, a name, which selects the newest job of that name, or ``"last"`` for the newest
            job that was submitted with this API key.

        Raises
        ------
        NotFoundError
        """
        if not re.fullmatch(r"j\d+", job):
            query = {"key": "self"} if job == "last" else {"name": job}
            found = next(self._transport.items("/v1/jobs", {**query, "limit": 1}), None)
            if found is None:
                raise NotFoundError(f"no job matches `{job}`", "not-found", ["`hub.jobs()` lists the jobs"])
            job = found["id"]
        return self._attach(self._transport.json("GET", f"/v1/jobs/{job}"))

    def jobs(
        self,
        *,
        state: str | None = None,
        kind: str | None = None,
        name: str | None = None,
        labels: Mapping[str, str] | None = None,
        limit: int | None = 50,
    ) -> list[Job[Any]]:
        """Return the project's jobs that match all filters, newest first. With ``limit=None``, return all of them."""
        query = {"state": state, "kind": kind, "name": name, "limit": min(limit or PAGE_ITEMS_MAX, PAGE_ITEMS_MAX)}
        query |= {f"label.{label}": value for label, value in (labels or {}).items()}
        return [self._attach(status) for status in itertools.islice(self._transport.items("/v1/jobs", query), limit)]

    def request(self, method: str, path: str, body: Any = None, **query: Any) -> Any:
        """Call any JSON endpoint of the REST API, with this client's retries, and return the parsed response.

        Examples
        --------
        >>> hub.request("GET", "/v1/agents", state="connected")["data"]
        """
        return self._transport.json(method.upper(), path, query=query, body=body)

    def _attach(self, status: Mapping[str, Any]) -> Job[Any]:
        return _JOB_CLASSES.get(status["kind"], Job)(self._transport, status)
