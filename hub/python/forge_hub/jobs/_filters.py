"""The keyword arguments that select jobs."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any, TypedDict


class JobFilters(TypedDict, total=False):
    """Keyword arguments of `Client.jobs`.

    Attributes
    ----------
    state, kind, name : str
    labels : mapping of str to str
    owner : str
        A user's name or ID, or ``"self"``.
    group : str
        A group's ID, or its name among the groups of `owner`, by default your own.
    command : str
        Part of the command line, or of the function's name.
    file : str
        Part of the path of an input file or of a declared output.
    search : str
        Part of any of these, other than the state.
    """

    state: str
    kind: str
    name: str
    labels: Mapping[str, str]
    owner: str
    group: str
    command: str
    file: str
    search: str


def job_query(filters: Mapping[str, Any]) -> dict[str, Any]:
    """Return the query parameters of ``GET /v1/jobs``."""
    known = JobFilters.__optional_keys__
    if unknown := filters.keys() - known:
        raise TypeError(f"unknown filter `{min(unknown)}`; expected one of {', '.join(sorted(known))}")
    query = dict(filters)
    labels = query.pop("labels", None) or {}
    return query | {f"label.{name}": value for name, value in labels.items()}
