"""Collect futures as they finish."""

import concurrent.futures
import math

import forge_hub

hub = forge_hub.Client()

with hub.executor() as ex:
    futures = {ex.submit(math.factorial, n): n for n in [3, 4]}
    assert {
        futures[f]: f.result() for f in concurrent.futures.as_completed(futures)
    } == {3: 6, 4: 24}
