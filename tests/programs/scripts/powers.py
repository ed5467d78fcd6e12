"""Map over two sequences."""

import forge_hub

hub = forge_hub.Client()

with hub.executor() as ex:
    assert list(ex.map(pow, [2, 3], [3, 2])) == [8, 9]
