"""Read through the project's module."""

import forge_hub
import helpers

hub = forge_hub.Client()

assert hub.options(workdir=".").map(helpers.temps, ["north", "south"]) == [
    [4, 6, 8],
    [14, 15, 19],
]
