"""Map a function of the project's module."""

import forge_hub
import helpers

hub = forge_hub.Client()

assert hub.map(helpers.mean, [[1, 3], [4]]) == [2, 4]
