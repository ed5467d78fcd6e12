"""Read the sites' temperatures."""

import csv


def temps(site):
    with open(f"data/{site}.csv") as f:
        return [float(r["temp"]) for r in csv.DictReader(f)]


def mean(xs):
    return sum(xs) / len(xs)
