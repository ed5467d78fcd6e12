"""HTML for notebooks. All text is escaped here, and styles are inline so that they suit light and dark themes."""

from __future__ import annotations

import math
from collections.abc import Iterable, Mapping, Sequence
from html import escape

#: Rows of a table that are displayed.
ROWS_MAX = 20
CELL_CHARACTERS_MAX = 200
_COLORS = {"succeeded": "#1a7f37", "failed": "#cf222e", "cancelled": "#6e7781", "paused": "#9a6700"}


class Html(str):
    """Text that is already HTML."""


def html(value: object) -> str:
    """Return a value as HTML."""
    if isinstance(value, Html):
        return value
    text = "" if value is None else f"{value:.6g}" if isinstance(value, float) else str(value)
    return escape(text if len(text) <= CELL_CHARACTERS_MAX else f"{text[:CELL_CHARACTERS_MAX]}…")


def badge(state: str) -> Html:
    """Return the state of a job or a task as a colored label."""
    style = f"background:{_COLORS.get(state, '#0969da')};color:#fff;border-radius:1em;padding:0.1em 0.6em"
    return Html(f'<span style="{style}">{html(state)}</span>')


def link(text: str, url: str) -> Html:
    """Return a link that opens in a new tab."""
    return Html(f'<a href="{escape(url)}" target="_blank" rel="noopener">{html(text)}</a>')


def card(title: object, facts: Mapping[str, object], *below: str) -> str:
    """Return a title, the facts that are not None, and further HTML."""
    cell = 'style="text-align:left"'
    rows = (f"<tr><th {cell}>{html(k)}</th><td {cell}>{html(v)}</td></tr>" for k, v in facts.items() if v is not None)
    return f"<div><strong>{html(title)}</strong><table>{''.join(rows)}</table>{''.join(below)}</div>"


def table(rows: Sequence[Mapping[str, object]], total: int | None = None) -> str:
    """Return the first rows as a table, and say so if there are more. `total` counts rows that were not passed too."""
    shown, total = rows[:ROWS_MAX], len(rows) if total is None else total
    columns = list(dict.fromkeys(name for row in shown for name, value in row.items() if value is not None))

    def line(tag: str, cells: Iterable[object]) -> str:
        return f"<tr>{''.join(f'<{tag}>{html(cell)}</{tag}>' for cell in cells)}</tr>"

    body = "".join(line("td", map(row.get, columns)) for row in shown)
    more = f"<p>First {len(shown)} of {total:,} rows</p>" if total > len(shown) else ""
    return f"<table><thead>{line('th', columns)}</thead><tbody>{body}</tbody></table>{more}"


def estimate(value: float, error: float | None) -> str:
    """Return ``7.1291 ± 0.0013``: the error to two significant digits, and the value to the same place."""
    if not error or not math.isfinite(error) or not math.isfinite(value):
        return f"{value:.10g}"
    places = 1 - int(f"{error:.1e}".partition("e")[2])
    if not -12 <= places <= 12:
        return f"{value:.10g} ± {error:.1e}"
    return " ± ".join(f"{round(number, places):,.{max(places, 0)}f}" for number in (value, error))


def interval(value: float, low: float, high: float) -> str:
    """Return ``2.326 (95% CI 2.303 to 2.350)``, rounded to two significant digits of the interval's half-width."""
    if low == high:
        return f"{value:.10g}"
    shown = [estimate(number, (high - low) / 2).partition(" ± ")[0] for number in (value, low, high)]
    return "{} (95% CI {} to {})".format(*shown)
