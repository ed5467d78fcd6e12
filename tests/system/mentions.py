"""Finds the `forge …` commands that documents and messages mention, and checks them against the real parser."""

from __future__ import annotations

import functools
import re
import subprocess
from collections.abc import Iterator

from forge_hub.transport import _program

# A command is quoted, or starts a line of shell code or a column of a message.
MENTION = re.compile(r"""(?:^ *(?:\$ )?|[`"]|\$\(|exec |&& |: |  |\\n|=\S+ )forge (?=([a-z-][^`\n]*))""", re.MULTILINE)
# A string ends at its quote. The other endings start a task's own command, more shell code, or an explanation.
END = re.compile(r""" -- | [|&<>#(]|  |\\n|[;)]|, |(?<![ =\\])"(?![ ]-)""")
# These strings separate the domains of hashes and signatures.
DOMAIN = re.compile(r"[a-z ]+ v(\d|\{version\})(\\0.*)?|salt")
OPTION = re.compile(r"(?<!\S)(--[a-z][a-z-]*[a-z]|-[a-zA-Z])(?=[ =]|$)")


def mentions(text: str) -> Iterator[str]:
    """Yields the arguments of each command in a document or a source file."""
    for found in MENTION.finditer(re.sub(r" *\\+\n *", " ", text)):
        arguments = END.split(re.sub(r"'[^']*'", "VALUE", found[1]))[0].strip()
        if not DOMAIN.fullmatch(arguments):
            yield arguments


@functools.cache
def _help(*words: str) -> subprocess.CompletedProcess[str]:
    """With `--help` at the end, `forge` parses what comes before it, and runs nothing."""
    return subprocess.run([_program.find(), *words, "--help"], capture_output=True, text=True)


def problem(arguments: str) -> str | None:
    """Returns the subcommand or the option that `forge` does not have. Values are often placeholders, and ignored."""
    path: list[str] = []
    for word in arguments.split():
        forms = _help(*path).stdout.partition("Usage: ")[2].partition("\n\n")[0].splitlines()
        takes_command = [form.endswith(("<COMMAND>", "[COMMAND]")) for form in forms]
        if not any(takes_command) or (path and word.startswith("-")):
            break
        is_name = re.fullmatch(r"[a-z][a-z-]*", word) and word != "help"
        command = " ".join([*path, word])
        if is_name and re.search(rf"Usage: \S+ {command}\b", _help(*path, word).stdout):
            path.append(word)
        elif not all(takes_command):
            # The word is a value, as in `forge invite ben`.
            break
        elif is_name:
            return f"no command `forge {command}`"
        else:
            # A placeholder or a global option hides which subcommand the other options belong to.
            return None
    for option in OPTION.findall(arguments):
        is_listed = re.search(rf"(?m)^ {{2,6}}(-\w, )?{option}(?![\w-])", _help(*path).stdout)
        if not is_listed and "unexpected argument" in _help(*path, option).stderr:
            return f"no option `{option}`"
    return None
