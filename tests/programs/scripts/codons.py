"""Count with a compiled pattern."""

import collections
import re

import forge_hub

hub = forge_hub.Client()

CODON = re.compile("...")
a, b = hub.map(lambda s: collections.Counter(CODON.findall(s)), ["ATGATG", "ATGTAA"])
assert a + b == {"ATG": 3, "TAA": 1}
