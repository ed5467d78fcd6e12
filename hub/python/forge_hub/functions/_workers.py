"""Who owns which workers. Each client in each process has a group of them, and so has each executor."""

from __future__ import annotations

import contextlib
import os
import time
import weakref

from urllib3.exceptions import HTTPError

from ..errors import ForgeError
from ..transport import _waiting
from ..transport._transport import Transport

#: Timeout for ending workers. The hub waits up to 8 s for its agents, which give a worker 5 s to exit.
RETIRE_SECONDS = 9

_of_clients: weakref.WeakKeyDictionary[Transport, WorkerGroup] = weakref.WeakKeyDictionary()

if hasattr(os, "register_at_fork"):
    os.register_at_fork(after_in_child=_of_clients.clear)


class WorkerGroup:
    """The workers that serve the calls with `name` as their ``worker_group``."""

    def __init__(self, transport: Transport) -> None:
        self.name = os.urandom(16).hex()
        # Use a copy: the group is retired when the client's transport is garbage-collected, so must not keep it alive.
        self._transport = transport.copy()
        self._pid = os.getpid()
        #: The oldest job that has had calls in this group, or None if there is nothing to retire.
        self._oldest_job_number: int | None = None

    def note_job(self, job: str) -> None:
        """Record that a job has calls in this group."""
        number = int(job.removeprefix("j"))
        if self._oldest_job_number is None or number < self._oldest_job_number:
            self._oldest_job_number = number

    def retire(self) -> None:
        """End the idle workers, and wait until they have exited. In an outage, leave them to their idle timeout."""
        has_workers = self._oldest_job_number is not None
        is_forked_copy = self._pid != os.getpid()
        if not has_workers or is_forked_copy:
            return
        # The hub asks only the agents that have worked on `first_job` or a later job.
        query = {"first_job": f"j{self._oldest_job_number}"}
        self._oldest_job_number = None
        transport = self._transport
        deadline = time.monotonic() + RETIRE_SECONDS
        # Try each of the hub's nodes once, starting with the current node.
        for node in dict.fromkeys([transport.link.url, *transport.link.urls]):
            with contextlib.suppress(ForgeError, HTTPError), _waiting.until(deadline):
                transport.check_open()
                # Probe first to skip a dead node quickly, since the request to retire has to wait for slow workers.
                with _waiting.without_retries():
                    transport.send(node, "GET", "/livez")
                transport.send(node, "POST", f"/v1/worker-groups/{self.name}/retire", query=query)
                return


def of_client(transport: Transport) -> WorkerGroup:
    """Return a client's group in this process. It is retired with the transport, or at the latest when Python exits."""
    if transport not in _of_clients:
        group = _of_clients.setdefault(transport, WorkerGroup(transport))
        # Finalizers run newest first, so this one precedes the one that stops a local hub.
        weakref.finalize(transport, group.retire)
    return _of_clients[transport]
