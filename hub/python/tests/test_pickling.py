"""Which arguments become objects, checked by loading the pickles as a worker does."""

from __future__ import annotations

import io
import pickle
import types
from typing import Any

import pytest

from forge_hub import _pickling
from forge_hub._pickling import Packer

numpy = pytest.importorskip("numpy")


def travel(items: list[Any]) -> tuple[list[Any], int, int]:
    """Return the items as they arrive, the number of objects, and the size of all items."""
    packer = Packer()
    pickles: list[Any] = packer.items(items)
    objects = {digest: pickle.loads(b"".join(parts)) for digest, parts in packer.objects.items()}

    class Unpickler(pickle.Unpickler):
        def persistent_load(self, digest: str) -> Any:
            return objects[digest]

    return [Unpickler(io.BytesIO(each)).load() for each in pickles], len(objects), sum(map(len, pickles))


@pytest.mark.parametrize(
    "shared",
    [
        b"x" * 50_000,
        "é" * 50_000,
        list(range(5000)),
        {str(n): [n] for n in range(5000)},
        numpy.arange(200_000.0).reshape(400, 500).T,
        numpy.arange(400_000)[::2],
        numpy.arange(200_000).astype("datetime64[s]"),
        numpy.array(["a", None] * 5000),
    ],
    ids=lambda value: type(value).__name__,
)
def test_shared_argument_travels_once(shared: Any) -> None:
    arrived, objects, size = travel([{"n": n, "data": shared} for n in range(3)])
    assert objects == 1 and size < 2000
    numpy.testing.assert_equal(arrived, [{"n": n, "data": shared} for n in range(3)])


def test_frames_share_their_columns() -> None:
    pandas = pytest.importorskip("pandas")
    frame = pandas.DataFrame({"x": numpy.arange(200_000.0), "n": numpy.arange(200_000)})
    arrived, objects, size = travel([(frame, n) for n in range(3)])
    assert objects == 2 and size < 5000 and arrived[2][0].equals(frame)


def test_array_in_an_items_own_long_list_is_shared() -> None:
    array = numpy.ones(50_000)
    arrived, objects, size = travel([[array, *range(2000)] for _ in range(3)])
    assert objects == 1 and size < array.nbytes and arrived[2][1:] == list(range(2000))


def test_distinct_arguments_stay_in_their_items() -> None:
    arrived, objects, _ = travel([numpy.full(200_000, n) for n in range(3)])
    assert objects == 0 and [(array[0], array.flags.writeable) for array in arrived] == [(n, True) for n in range(3)]


def test_instances_keep_their_identity() -> None:
    nodes = [types.SimpleNamespace() for _ in range(2000)]
    arrived, objects, _ = travel([(nodes, nodes[n]) for n in range(2)])
    assert objects == 0 and all(node is everyone[n] for n, (everyone, node) in enumerate(arrived))


def test_arguments_beyond_the_limit_travel_in_place(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(_pickling, "OBJECTS_MAX", 1)
    items = [(b"a" * 20_000, b"b" * 900_000)] * 2
    arrived, objects, size = travel(items)
    assert arrived == items and objects == 1 and size < 50_000
