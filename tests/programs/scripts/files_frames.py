"""Read tables in calls."""

from pathlib import Path

import forge_hub
import pandas as pd

hub = forge_hub.Client()

assert (
    len(
        pd.concat(
            hub.options(workdir=".").map(
                pd.read_csv, sorted(Path("data").glob("*.csv"))
            )
        )
    )
    == 6
)
