"""Return members of an enumeration."""

import enum

import forge_hub

hub = forge_hub.Client()

Phase = enum.Enum("Phase", "ICE WATER")
assert hub.map(lambda t: Phase.ICE if t < 0 else Phase.WATER, [-1, 1]) == list(Phase)
