"""Small input files for the built-in kinds, made without any package."""

import struct


def npy(rows, columns, value):
    """Encodes a matrix as a `.npy` file."""
    head = f"{{'descr': '<f8', 'fortran_order': False, 'shape': ({rows}, {columns}), }}"
    head = head.ljust(117) + "\n"
    entries = [float(value(row, column)) for row in range(rows) for column in range(columns)]
    return (
        b"\x93NUMPY\x01\x00" + struct.pack("<H", len(head)) + head.encode() + struct.pack(f"<{len(entries)}d", *entries)
    )


def netcdf(latitudes, longitudes, times, value):
    """Encodes a variable `t` over time, latitude and longitude in the classic NetCDF format."""

    def text(word):
        return struct.pack(">i", len(word)) + word.encode() + bytes(-len(word) % 4)

    axes = {"time": times, "lat": latitudes, "lon": longitudes}
    units = {"time": "days since 1900-01-01", "lat": "degrees_north", "lon": "degrees_east", "t": "K"}
    shapes = {"time": [0], "lat": [1], "lon": [2], "t": [0, 1, 2]}
    field = [value(time, north, east) for time in times for north in latitudes for east in longitudes]
    contents = [struct.pack(f">{len(values)}d", *values) for values in [*axes.values(), field]]

    def head(start):
        parts = [b"CDF\x01", struct.pack(">3i", 0, 10, 3)]
        parts += [text(name) + struct.pack(">i", len(values)) for name, values in axes.items()]
        parts += [struct.pack(">4i", 0, 0, 11, 4)]
        for (name, shape), content in zip(shapes.items(), contents, strict=True):
            parts += [text(name), struct.pack(f">{len(shape) + 1}i", len(shape), *shape), struct.pack(">2i", 12, 1)]
            parts += [
                text("units"),
                struct.pack(">i", 2),
                text(units[name]),
                struct.pack(">3i", 6, len(content), start),
            ]
            start += len(content)
        return b"".join(parts)

    return head(len(head(0))) + b"".join(contents)
