"""Parse tables held in strings."""

import io

import forge_hub
import pandas as pd

hub = forge_hub.Client()


def rewrite(text):
    return pd.read_csv(io.StringIO(text)).mul(2).to_csv(index=False)


assert hub.map(rewrite, ["a\n1\n"]) == ["a\n2\n"]
