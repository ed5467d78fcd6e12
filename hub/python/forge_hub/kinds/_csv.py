"""Writes a DataFrame as the CSV file that `to_csv` would, several times faster.

pandas formats one number at a time, which takes about a microsecond for a float. This module formats whole columns of
doubles and integers with NumPy, and leaves all other columns to pandas. The text has to be the same, and not just the
values, because the labels of groups are compared as text.

A double is written with the fewest digits that read back as the same double. To find them for 0.3, whose double is
0.299999999999999988897…, scale it to 17 digits before the point: 29999999999999998.8897…. Dekker's product gives this
exactly, as the sum of two doubles. Any number within half the spacing of doubles, which scales to 2.8 here, reads back
as 0.3. So try the nearest multiple of 100, then that of 10, and then the nearest integer. The first, 30000000000000000,
is 1.1 away and is accepted, and its trailing zeros are dropped. Half the spacing always scales to between 0.5 and 12,
so an integer is always accepted, and no second multiple of 100 could be. Below a power of two the spacing is halved,
but each power of two in the supported range is itself a multiple of 100. Values that are outside that range, or for
which a comparison is too close to call, go to `repr`.

Text is built as a list of *planes*. Each is an array with one byte for every row of the table, such as the digit of
the tens. A zero byte stands for no character, and is deleted once the planes have been interleaved.

This module imports NumPy, so import it only once a caller has passed a DataFrame.
"""

from __future__ import annotations

from itertools import groupby
from typing import Any

import numpy

#: The rows that are formatted at a time, so that the temporary arrays stay in the CPU's cache.
_BLOCK_ROWS = 16384
#: Every row of a block is padded to the longest text, which gains nothing beyond this length.
_LINE_BYTES_MAX = 256
#: The cells that `to_csv` formats at a time by default.
_PANDAS_CHUNK_CELLS = 100_000
#: The supported range of magnitudes. Below it, `repr` uses an exponent.
_MAGNITUDE_MIN = 1e-4
_MAGNITUDE_END = 1e15
#: These are all exact as doubles.
_POWERS_OF_TEN = numpy.array([float(10**exponent) for exponent in range(23)])
#: Scaled distances that differ by less than this are too close to call. Their rounding errors are about 1e-14.
_MARGIN = 1e-9


def write(frame: Any) -> bytes:
    """Return ``frame.to_csv(index=False)`` in UTF-8."""
    columns = _columns(frame)
    if columns is None:
        return _pandas_text(frame)
    blocks = [_pandas_text(frame.iloc[:0])]
    for start in range(0, len(frame), _BLOCK_ROWS):
        blocks.append(_block_text([column[start : start + _BLOCK_ROWS] for column in columns]))
    return b"".join(blocks)


def _columns(frame: Any) -> list[Any] | None:
    """Return an array for each column of numbers, and a list of lines for each run of other columns.

    Return None if pandas should write the whole frame.
    """
    is_numeric = [_is_numeric(dtype) for dtype in frame.dtypes]
    # With a single column, pandas quotes missing values so that no line is blank.
    if len(is_numeric) < 2 or not any(is_numeric):
        return None
    # pandas omits the time of day if a whole chunk is at midnight, so the chunks have to be those of the whole frame.
    chunk_rows = max(1, _PANDAS_CHUNK_CELLS // len(is_numeric))
    columns = []
    for is_numeric_run, positions in groupby(range(len(is_numeric)), lambda at: is_numeric[at]):
        if is_numeric_run:
            columns += [frame.iloc[:, at].to_numpy() for at in positions]
            continue
        lines = _lines(frame.iloc[:, list(positions)], chunk_rows)
        if lines is None:
            return None
        columns.append(lines)
    return columns


def _is_numeric(dtype: Any) -> bool:
    """Return whether this module formats a column of this type itself."""
    return isinstance(dtype, numpy.dtype) and (dtype.kind in "iu" or dtype == numpy.float64)


def _lines(frame: Any, chunk_rows: int) -> list[bytes] | None:
    """Return the text of each row, or None if a cell has a line break or a zero byte, or a row is too long."""
    text = _pandas_text(frame, header=False, chunksize=chunk_rows)
    lines = text.split(b"\n")[:-1]
    if len(lines) != len(frame) or b"\0" in text or max(map(len, lines), default=0) > _LINE_BYTES_MAX:
        return None
    # Beside other columns, an empty cell needs no quotes.
    return [b"" if line == b'""' else line for line in lines]


def _pandas_text(frame: Any, **options: Any) -> bytes:
    text: str = frame.to_csv(index=False, lineterminator="\n", **options)
    return text.encode()


def _block_text(columns: list[Any]) -> bytes:
    every_row = numpy.ones(len(columns[0]), bool)
    planes = []
    for column in columns:
        if isinstance(column, list):
            planes += list(_text_planes(column))
        elif column.dtype.kind == "f":
            planes += _float_planes(column)
        else:
            planes += _integer_planes(column)
        planes.append(_plane(",", every_row))
    planes[-1] = _plane("\n", every_row)
    interleaved: bytes = numpy.array([plane for plane in planes if plane.any()]).T.tobytes()
    return interleaved.translate(None, b"\0")


def _text_planes(texts: list[bytes]) -> Any:
    padded = numpy.array(texts, "S")
    return padded.view(numpy.uint8).reshape(-1, padded.itemsize).T


def _plane(character: str, is_shown: Any) -> Any:
    return is_shown * numpy.uint8(ord(character))


def _integer_planes(values: Any) -> list[Any]:
    is_negative = values < 0
    # Unlike `abs`, negating without a sign also works for the most negative integer.
    unsigned = values.astype(numpy.uint64)
    magnitudes = numpy.where(is_negative, -unsigned, unsigned)
    whole, _ = _digit_planes(magnitudes, numpy.zeros(len(values), numpy.int8))
    return [_plane("-", is_negative), *whole]


def _float_planes(values: Any) -> list[Any]:
    magnitudes = numpy.abs(values)
    is_supported = (magnitudes >= _MAGNITUDE_MIN) & (magnitudes < _MAGNITUDE_END)
    digits, decimals, is_certain = _shortest(numpy.where(is_supported, magnitudes, 1.0))
    is_zero = magnitudes == 0
    digits[is_zero] = 0
    is_done = is_zero | (is_supported & is_certain)
    whole, fraction = _digit_planes(digits, decimals)
    planes = [_plane("-", numpy.signbit(values)), *whole, _plane(".", is_done), *fraction]
    if is_done.all():
        return planes
    # NaN is an empty cell.
    needs_repr = ~is_done & ~numpy.isnan(values)
    return [plane * is_done for plane in planes] + _repr_planes(values, needs_repr)


def _repr_planes(values: Any, is_shown: Any) -> list[Any]:
    shown = _text_planes([repr(value).encode() for value in values[is_shown].tolist()])
    planes = numpy.zeros((len(shown), len(values)), numpy.uint8)
    planes[:, is_shown] = shown
    return list(planes)


def _shortest(magnitudes: Any) -> tuple[Any, Any, Any]:
    """Return each value's shortest form as ``digits / 10**decimals``, and whether that form is certain."""
    decimals = 16 - numpy.floor(numpy.log10(magnitudes)).astype(numpy.int8)
    scale = _POWERS_OF_TEN[decimals]
    rounded, error = _exact_product(magnitudes, scale)
    # `rounded` exceeds 2**53, so it is an integer. The scaled value is exactly `floor + fraction`.
    carry = numpy.floor(error)
    floor = rounded.astype(numpy.int64) + carry.astype(numpy.int64)
    fraction = error - carry
    half_spacing = numpy.spacing(magnitudes) * scale / 2

    digits = floor
    is_certain = numpy.zeros(len(magnitudes), bool)
    # A later unit has fewer digits, so it replaces an earlier one wherever it is accepted.
    for unit in (1, 10, 100):
        multiple = floor // unit * unit
        below = floor - multiple + fraction
        above = unit - below
        slack = half_spacing - numpy.minimum(below, above)
        is_accepted = slack > -_MARGIN
        is_clear = (slack > _MARGIN) & (numpy.abs(above - below) > _MARGIN)
        digits = numpy.where(is_accepted, multiple + unit * (above < below), digits)
        is_certain = numpy.where(is_accepted, is_clear, is_certain)
    return digits.astype(numpy.uint64), decimals, is_certain


def _exact_product(left: Any, right: Any) -> tuple[Any, Any]:
    """Return the rounded product and its error, whose sum is the exact product (Dekker, 1971)."""
    left_high, left_low = _halves(left)
    right_high, right_low = _halves(right)
    rounded = left * right
    error = left_high * right_high - rounded + left_high * right_low + left_low * right_high + left_low * right_low
    return rounded, error


def _halves(values: Any) -> tuple[Any, Any]:
    """Split doubles into two parts of at most 26 bits, whose products are therefore exact."""
    shifted = values * (2.0**27 + 1)
    high = shifted - (shifted - values)
    return high, values - high


def _digit_planes(digits: Any, decimals: Any) -> tuple[list[Any], list[Any]]:
    """Return the planes of ``digits / 10**decimals`` before and after the point.

    Leading and trailing zeros are left out, except for one on each side of the point.
    """
    ten = numpy.uint64(10)
    places = max(len(str(digits.max())), int(decimals.max()) + 1)
    whole = []
    fraction = []
    has_nonzero = numpy.zeros(len(digits), bool)
    rest = digits
    for place in range(places):
        higher = rest // ten
        digit = (rest - higher * ten).astype(numpy.uint8)
        character = digit + numpy.uint8(ord("0"))
        has_nonzero |= digit != 0
        is_in_whole = (decimals == place) | ((decimals < place) & (rest != 0))
        is_in_fraction = (decimals == place + 1) | ((decimals > place) & has_nonzero)
        whole.append(character * is_in_whole)
        fraction.append(character * is_in_fraction)
        rest = higher
    return whole[::-1], fraction[::-1]
