"""Exposure tables in several CSV dialects, written by CPython's `csv` module, with their total values."""

import csv
import io
import json
import random

from oracle import publish

DIALECTS = [
    {"delimiter": ",", "quoting": csv.QUOTE_MINIMAL, "lineterminator": "\r\n"},
    {"delimiter": ",", "quoting": csv.QUOTE_ALL, "lineterminator": "\n"},
    {"delimiter": ";", "quoting": csv.QUOTE_NONNUMERIC, "lineterminator": "\n"},
    {"delimiter": "\t", "quoting": csv.QUOTE_ALL, "lineterminator": "\r"},
]
PLACES = ["12 Main St, Miami", 'the "Ritz"', "Köln; Dom", "two\nlines", "tab\there", "", "'single'", '"', ",,;;", "5\" pipe"]


def cases():
    draw = random.Random(15)
    for dialect in DIALECTS:
        columns = ["lat", "lon", "value", "place", "note"]
        draw.shuffle(columns)
        rows = []
        for place in PLACES:
            numbers = {"lat": draw.randint(200, 300) / 10, "lon": -draw.randint(700, 900) / 10, "value": draw.randint(0, 10**6)}
            rows.append(numbers | {"place": place, "note": draw.choice(PLACES)})
        text = io.StringIO()
        writer = csv.DictWriter(text, columns, **dialect)
        writer.writeheader()
        writer.writerows(rows)
        yield {"text": text.getvalue(), "total": float(sum(row["value"] for row in rows))}


if __name__ == "__main__":
    publish("tables.json", json.dumps(list(cases()), indent=1, ensure_ascii=False) + "\n")
