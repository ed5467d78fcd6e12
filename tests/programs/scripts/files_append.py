"""Append from a single call."""

from pathlib import Path

import forge_hub

hub = forge_hub.Client()


def note(text):
    with open("results/history.txt", "a") as f:
        print(text, file=f)


hub.options(workdir=".").map(note, ["second run"])
assert Path("results/history.txt").read_text() == "first run\nsecond run\n"
