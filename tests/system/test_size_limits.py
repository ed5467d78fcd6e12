"""Each row of the manual's table of limits names a constant in a comment, and must show that constant's value."""

import re

import pytest
from cluster import ROOT

ROWS = (ROOT / "hub/docs/reference/size-limits.md").read_text().split("|---|---|---|\n")[1].splitlines()
UNITS = {"KiB": 1 << 10, "MiB": 1 << 20, "GiB": 1 << 30, "TiB": 1 << 40, "s": 1000, "days": 86_400_000}


@pytest.mark.parametrize("row", ROWS, ids=[row.split("|")[2].strip() for row in ROWS])
def test_limit_is_that_of_the_source(row):
    number, unit, path, name = re.search(r"\| ([\d,]+) ?(\w*)[^|]*<!-- (\S+) (\w+) -->", row).groups()
    definition = re.search(rf"const {name}: \w+ = (.*);", (ROOT / path).read_text())[1]
    arithmetic = re.search(r"(?<!\w)\d[\d_ *<]*", definition)[0]
    assert eval(arithmetic) == int(number.replace(",", "")) * UNITS.get(unit, 1)
