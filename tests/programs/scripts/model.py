"""Map a bound method."""

import forge_hub

hub = forge_hub.Client()


class Line:
    def __init__(self, slope):
        self.slope = slope

    def predict(self, x):
        return self.slope * x


assert hub.map(Line(3).predict, [1, 2]) == [3, 6]
