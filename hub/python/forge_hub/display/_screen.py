"""Interprets what a program has written for a terminal, so that only plain text reaches the user's own."""

from __future__ import annotations

import codecs
import re

#: How many lines the cursor can move up, which is how deeply progress bars can nest.
NESTING_MAX = 8
LINE_CHARACTERS_MAX = 1 << 17

#: A control sequence, a command such as a window title, another escape sequence, or a single control character.
#: The last includes those that reverse the direction of text, and excludes the tab.
_CONTROL = re.compile(
    r"(\x1b\[[0-?]{0,64}[ -/]?[@-~]"
    r"|\x1b\][^\x07\x1b\n]{0,2048}(?:\x07|\x1b\\)"
    r"|\x1b[ -/]?[0-~]"
    r"|[\x00-\x08\x0a-\x1f\x7f-\x9f\u202a-\u202e\u2066-\u2069])"
)
_INCOMPLETE_CONTROL = re.compile(r"\x1b(\[[0-?]{0,64})?\Z")
_CURSOR_UP = re.compile(r"\x1b\[([0-9]*)A")


def plain(text: str) -> str:
    """Remove all that a terminal would interpret, other than tabs and line feeds."""
    return _CONTROL.sub(lambda control: "\n" if control[0] == "\n" else "", text)


class Screen:
    """The part of a terminal that progress bars use. Other control sequences are dropped.

    Lines above the cursor are *complete*. The others are *live*, because the program may still redraw them.

    Attributes
    ----------
    is_redrawn : bool
        Whether the program has ever moved the cursor back.
    """

    def __init__(self, is_redrawn: bool = False) -> None:
        self.is_redrawn = is_redrawn
        self._decoder = codecs.getincrementaldecoder("utf-8")(errors="replace")
        #: The start of a control sequence whose end has not arrived yet.
        self._incomplete = ""
        self._lines: list[list[str]] = [[]]
        self._row = 0
        self._column = 0

    def feed(self, data: bytes) -> str:
        """Interpret more output, and return the lines that it completes."""
        text = self._incomplete + self._decoder.decode(data)
        incomplete = _INCOMPLETE_CONTROL.search(text)
        self._incomplete = incomplete[0] if incomplete else ""
        for position, token in enumerate(_CONTROL.split(text.removesuffix(self._incomplete))):
            if position % 2:
                self._interpret(token)
            else:
                self._write(token)
        # A bar erases itself with spaces.
        padding = " " if self.is_redrawn else ""
        complete = "".join("".join(line).rstrip(padding) + "\n" for line in self._lines[: self._row])
        del self._lines[: self._row]
        self._row = 0
        return complete

    def live_lines(self) -> list[str]:
        """Return the live lines that are not blank."""
        lines = ("".join(line).rstrip() for line in self._lines)
        return [line for line in lines if line]

    def _write(self, text: str) -> None:
        line = self._lines[self._row]
        start = min(self._column, len(line))
        text = text[: LINE_CHARACTERS_MAX - start]
        self._column = start + len(text)
        line[start : self._column] = text

    def _interpret(self, control: str) -> None:
        if control == "\n":
            self._row += 1
            self._column = 0
            if self._row == len(self._lines):
                self._lines.append([])
        elif control in ("\r", "\x1b[G", "\x1b[1G"):
            self._column = 0
            self.is_redrawn = True
        elif control == "\b":
            self._column = max(0, self._column - 1)
            self.is_redrawn = True
        elif control in ("\x1b[K", "\x1b[0K"):
            del self._lines[self._row][self._column :]
        elif control == "\x1b[2K":
            self._lines[self._row].clear()
        elif up := _CURSOR_UP.fullmatch(control):
            self._move_up(int(up[1] or 1))

    def _move_up(self, count: int) -> None:
        lines_below = len(self._lines) - 1 - self._row
        self._row -= min(count, NESTING_MAX - lines_below)
        # If the cursor moves up into lines that were already returned as complete, blank lines stand in for them.
        while self._row < 0:
            self._lines.insert(0, [])
            self._row += 1
