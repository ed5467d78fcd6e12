"""Expect a call to fail."""

import forge_hub

hub = forge_hub.Client()

with hub.executor() as ex:
    assert isinstance(ex.submit(lambda x: 1 / x, 0).exception(), ZeroDivisionError)
