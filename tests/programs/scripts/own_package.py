"""Call into the project's package."""

import climate.units
import forge_hub

hub = forge_hub.Client()

assert hub.map(lambda c: round(climate.units.kelvin(c)), [0, 10]) == [273, 283]
