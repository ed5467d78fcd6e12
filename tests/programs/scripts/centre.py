"""Change an argument and return it."""

import forge_hub
import numpy as np

hub = forge_hub.Client()


def centre(a):
    a -= a.mean()
    return a


assert not hub.submit(centre, np.ones(300_000)).result().any()
