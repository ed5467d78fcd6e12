"""A stand-in for a user's own module."""


def simulate(seed):
    return seed * 7919 % 101
