"""Feed each result to the next call."""

import math

import forge_hub

hub = forge_hub.Client()


def main():
    x, square = 1.5, 2
    for _ in range(3):
        x = hub.submit(lambda y: (y + square / y) / 2, x).result()
    assert math.isclose(x * x, square)


if __name__ == "__main__":
    main()
