"""Shows lines that keep changing, such as the progress bars of running calls."""

from __future__ import annotations

import sys
import time
from collections.abc import Sequence
from typing import Any, TextIO

LINES_MAX = 16
LINE_CHARACTERS_MAX = 300
#: A pipe or a file cannot be redrawn, so it gets the lines that have changed, at most this often.
SNAPSHOT_SECONDS = 10.0


def in_notebook() -> bool:
    ipython = sys.modules.get("IPython")
    return ipython is not None and hasattr(ipython.get_ipython(), "kernel")


def can_redraw() -> bool:
    """Return whether the user is looking at a notebook or a terminal."""
    return in_notebook() or (sys.stderr is not None and sys.stderr.isatty())


def write(text: str, file: TextIO | None) -> None:
    """Print lines above all progress bars, including the user's own."""
    if file is None:
        return
    text = _encodable(text, file)
    if in_notebook() or not can_redraw():
        print(text, file=file, flush=True)
        return
    from tqdm import tqdm

    with tqdm.external_write_mode(file):
        print(text, file=file, flush=True)


def _encodable(text: str, file: TextIO) -> str:
    encoding = getattr(file, "encoding", None) or "utf-8"
    return text.encode(encoding, errors="replace").decode(encoding)


class LiveLines:
    """An area of a terminal or a notebook that is redrawn in place."""

    def __init__(self) -> None:
        self._shown: list[str] = []
        #: In a terminal, each line is a tqdm bar, so that tqdm arranges them among all other bars.
        self._bars: list[Any] = []
        #: In a notebook, the handle of the display and the number of its cell.
        self._display: Any = None
        self._cell: int | None = None
        self._snapshot_due = 0.0

    def show(self, lines: Sequence[str]) -> None:
        """Replace the contents with these lines of plain text."""
        visible = [line.expandtabs()[:LINE_CHARACTERS_MAX] for line in lines[:LINES_MAX]]
        if len(lines) > LINES_MAX:
            visible.append(f"({len(lines) - LINES_MAX} more)")
        if visible == self._shown:
            return
        if in_notebook():
            self._draw_in_notebook(visible)
        elif can_redraw():
            self._draw_in_terminal(visible)
        elif time.monotonic() < self._snapshot_due:
            return
        elif changed := [line for line in visible if line not in self._shown]:
            write("\n".join(changed), sys.stderr)
            self._snapshot_due = time.monotonic() + SNAPSHOT_SECONDS
        self._shown = visible

    def make_way(self) -> None:
        """Clear a terminal until the next `show`, because the user's code is about to run and may print."""
        if self._bars:
            self.show([])

    def _draw_in_notebook(self, lines: list[str]) -> None:
        bundle = {"text/plain": "\n".join(lines)}
        cell = sys.modules["IPython"].get_ipython().execution_count
        # An executor outlives the cell that has created it.
        if self._display is None or (cell != self._cell and not self._shown):
            self._display = sys.modules["IPython.display"].display(bundle, raw=True, display_id=True)
            self._cell = cell
        else:
            self._display.update(bundle, raw=True)

    def _draw_in_terminal(self, lines: list[str]) -> None:
        from tqdm import tqdm

        while len(self._bars) > len(lines):
            self._bars.pop().close()
        while len(self._bars) < len(lines):
            # `{bar}` is blank, and makes tqdm cut the line at the terminal's width.
            self._bars.append(tqdm(bar_format="{desc}{bar}", leave=False, dynamic_ncols=True))
        for bar, line in zip(self._bars, lines, strict=True):
            bar.set_description_str(_encodable(line, sys.stderr))
        sys.stderr.write("\r")
        sys.stderr.flush()
