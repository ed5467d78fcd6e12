"""Import inside the call."""

import forge_hub

hub = forge_hub.Client()


def average(xs):
    from helpers import mean

    return mean(xs)


assert hub.submit(average, [1, 3]).result() == 2
