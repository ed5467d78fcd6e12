"""Send and receive dataclasses."""

import dataclasses

import forge_hub

hub = forge_hub.Client()


@dataclasses.dataclass
class Particle:
    x: float
    v: float


assert hub.submit(
    lambda p: Particle(p.x + p.v, p.v), Particle(0, 2)
).result() == Particle(2, 2)
