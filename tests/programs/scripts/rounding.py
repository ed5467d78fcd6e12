"""Fix a keyword."""

import functools

import forge_hub

hub = forge_hub.Client()

assert hub.map(functools.partial(round, ndigits=1), [1.26, 2.01]) == [1.3, 2.0]
