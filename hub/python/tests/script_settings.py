"""A module that `script.py` configures."""

from decimal import Decimal

DIGITS = 28
OPTIONS = {"mode": "fast"}


def third():
    return Decimal(1) / 3, DIGITS, OPTIONS
