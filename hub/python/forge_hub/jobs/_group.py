"""A handle to a group of jobs."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import Any

from ..errors import NotFoundError
from ..transport._transport import PAGE_ITEMS_MAX, Transport
from ._job import Job


class Group:
    """The jobs that one user has submitted with the same `group`. See `Client.group`.

    Attributes
    ----------
    id : str
        The group's ID, such as ``g7-4b1d90aa41``.
    name : str
    """

    def __init__(self, transport: Transport, group: str, attach: Callable[[Mapping[str, Any]], Job[Any]]) -> None:
        found = _find(transport, group)
        self.id: str = found["id"]
        self.name: str = found["name"]
        self._transport = transport.waiting()
        self._attach = attach

    def counts(self) -> dict[str, int]:
        """Return the number of jobs in each state. A retry takes the place of the job that it repeats."""
        return dict(_find(self._transport, self.id)["summary"]["by_state"])

    def jobs(self) -> list[Job[Any]]:
        """Return the jobs in the order of their submission, including those that were retried."""
        query = {"group": self.id, "order": "asc", "limit": PAGE_ITEMS_MAX}
        return [self._attach(status) for status in self._transport.items("/v1/jobs", query)]

    def cancel(self) -> None:
        """Cancel the active jobs. Finished ones keep their results."""
        while not self._transport.json("POST", f"/v1/groups/{self.id}/cancel", body={})["complete"]:
            pass

    def delete(self) -> None:
        """Delete the jobs with their results and output files. Raise `ConflictError` if any is still active."""
        while not self._transport.json("DELETE", f"/v1/groups/{self.id}")["complete"]:
            pass

    def __repr__(self) -> str:
        return f"<Group {self.id} {self.name!r}>"


def _find(transport: Transport, group: str) -> Any:
    # An empty filter would match every job.
    row = next(transport.items("/v1/jobs", {"group": group, "collapse": "true", "limit": 1}), None) if group else None
    if row is None:
        raise NotFoundError(
            f"group `{group}` not found", "not_found", ["to find a colleague's group, use its ID instead of its name"]
        )
    return row["group"]
