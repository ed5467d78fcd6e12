"""Write and read a temporary file."""

import tempfile
from pathlib import Path

import forge_hub

hub = forge_hub.Client()


def echo(text):
    with tempfile.NamedTemporaryFile(suffix=".txt") as t:
        with open(t.name, "w") as f:
            f.write(text)
        return Path(t.name).read_text()


assert hub.submit(echo, "ACGT").result() == "ACGT"
