"""The CSV file of a DataFrame has the same bytes as that of pandas, so no value and no label changes."""

from __future__ import annotations

import os
import sys
from typing import Any

import pytest

from forge_hub.kinds import _arrays

np = pytest.importorskip("numpy")
pd = pytest.importorskip("pandas")

pytestmark = pytest.mark.filterwarnings("error")

#: Both exceed one block of rows.
ROWS = 1_000_000 if os.environ.get("FORGE_FULL") else 20_000


def assert_same_as_pandas(frame: Any) -> None:
    written = b"".join(_arrays.csv(frame)).split(b"\n")
    expected = frame.to_csv(index=False).encode().split(b"\n")
    differences = [pair for pair in zip(written, expected, strict=True) if pair[0] != pair[1]]
    assert differences[:5] == []


def test_random_doubles_have_their_shortest_digits() -> None:
    rng = np.random.default_rng(1)
    spread = rng.choice([-1, 1], ROWS) * 10 ** rng.uniform(-6, 18, ROWS)
    columns = {
        "spread": spread,
        "any_bits": rng.integers(0, 2**64, ROWS, np.uint64).view("f8"),
        "few_bits": spread.astype("f4").astype("f8"),
        "few_digits": rng.integers(0, 10**7, ROWS) / 10.0 ** rng.integers(0, 12, ROWS),
        "ties": rng.integers(2**44, 2**53, ROWS) / 2.0 ** rng.integers(1, 12, ROWS),
        "whole": spread.round(),
    }
    assert_same_as_pandas(pd.DataFrame(columns))


def test_doubles_at_boundaries_have_their_shortest_digits() -> None:
    powers_of_two = [2.0**exponent for exponent in range(-20, 60)]
    powers_of_ten = [float(f"1e{exponent}") for exponent in range(-6, 24)]
    bits = np.array(powers_of_two + powers_of_ten).view("i8")
    neighbours = (bits[:, None] + np.arange(-40, 41)).view("f8").ravel()
    values = np.array([*neighbours, 0, np.nan, np.inf, 5e-324, np.finfo("f8").max])
    assert_same_as_pandas(pd.DataFrame({"positive": values, "negative": -values, "missing": np.nan}))


@pytest.mark.parametrize("dtype", ["i1", "i4", "i8", "u1", "u8"])
def test_integers_keep_every_digit(dtype: str) -> None:
    limits = np.iinfo(dtype)
    values = np.array([limits.min, limits.min + 1, 0, 1, 9, 10, 100, limits.max], dtype)
    assert_same_as_pandas(pd.DataFrame({"values": values, "zeros": np.zeros_like(values)}))


@pytest.mark.parametrize(
    "other",
    [
        pd.Series(["Zürich", "", None]),
        pd.Series(["a,b", '"', '""']),
        pd.Series(["two\nlines", "carriage\rreturn", " "]),
        pd.Series(["", "", ""]),
        pd.Series(["long " * 100, "short", None]),
        pd.Series([1, "1.0", 2.5]),
        pd.Series(["wood", None, "wood"], dtype="category"),
        pd.Series([True, False, True]),
        pd.Series([1, None, 3], dtype="Int64"),
        pd.Series([0.1, None, 3], dtype="Float64"),
        pd.Series([0.1, None, 3], dtype="f4"),
        pd.Series(pd.to_datetime(["2005-08-29 06:00", None, "2005-08-30 00:00"])),
    ],
)
def test_other_columns_keep_their_text_between_numbers(other: Any) -> None:
    numbers = pd.Series([0.1, np.nan, -3.0])
    columns = [other, numbers, other, other, numbers, numbers, other]
    frame = pd.concat(columns, axis=1, keys=["a", "b,c", "a", 4, "", "é", "g"])
    assert_same_as_pandas(frame)
    assert_same_as_pandas(frame.iloc[::-1, 1:5])


@pytest.mark.skipif(sys.version_info < (3, 11), reason="the csv module rejects zero bytes")
def test_zero_byte_in_a_label_is_kept() -> None:
    assert_same_as_pandas(pd.DataFrame({"value": [1.5, 2], "label": ["a\0b", "c\0"]}))


def test_dates_and_labels_stay_in_their_rows_across_blocks() -> None:
    times = pd.Series(pd.Timestamp("2005-08-29"), range(40_000))
    times[0] += pd.Timedelta(hours=6)
    labels = [f"storm {number}" for number in times.index]
    assert_same_as_pandas(pd.DataFrame({"time": times, "node": times.index, "track": labels}))


def test_frames_without_rows_or_with_one_column_are_written() -> None:
    frame = pd.DataFrame({"lat": [25.6, np.nan], "lon": [-80.3, np.nan], "town": ["Miami", None]})
    for part in (frame.iloc[:0], frame.iloc[:0, :2], frame[["lat"]], frame[["lat", "lon"]], frame[[]]):
        assert_same_as_pandas(part)
