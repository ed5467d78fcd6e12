"""Convert temperatures."""


def kelvin(c):
    return c + 273.15
