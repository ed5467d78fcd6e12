"""Decodes the log with nothing but its specification, whose tables and lists serve as the grammar."""

from __future__ import annotations

import io
import re
import struct
import zlib
from collections.abc import Callable, Iterator
from typing import Any

from blake3 import blake3
from cluster import ROOT

SPECIFICATION = (ROOT / "log/event/README.md").read_text()
Reader = Callable[[io.BytesIO], Any]


def take(data: io.BytesIO, count: int) -> bytes:
    taken = data.read(count)
    assert len(taken) == count, "the value is truncated"
    return taken


def integer(data: io.BytesIO) -> int:
    (byte,) = take(data, 1)
    return byte if byte < 128 else byte - 128 + (integer(data) << 7)


PRIMITIVES: dict[str, Reader] = {
    "int": integer,
    "byte": lambda data: take(data, 1)[0],
    "bool": lambda data: (False, True)[take(data, 1)[0]],
    "hash": lambda data: take(data, 32),
    "signature": lambda data: take(data, 64),
    "bytes": lambda data: take(data, integer(data)),
    "string": lambda data: take(data, integer(data)).decode(),
}


def definitions(heading: str) -> dict[str, str]:
    """Return the types that a section lists. A comment may follow a definition after a colon."""
    section = SPECIFICATION.split(f"### {heading}\n")[1].split("\n#")[0]
    return {name: text.split(": ")[0].replace("`", "") for name, text in re.findall(r"^\* `(\w+)` (.*)", section, re.M)}


STRUCTS = definitions("Structs")
ENUMS = definitions("Enums")


def split(text: str) -> list[str]:
    """Split a list at the separators that are outside all brackets."""
    items = [""]
    depth = 0
    for character in text:
        depth += (character in "([") - (character in ")]")
        if character in ",;" and depth == 0:
            items.append("")
        else:
            items[-1] += character
    return [item.strip() for item in items if item.strip()]


def fields(text: str) -> Reader:
    """Return the reader of a list of types, each of which may follow a name."""
    readers = [reader(re.sub(r"^\w+ ", "", field)) for field in split(text)]
    return lambda data: [read(data) for read in readers]


def reader(name: str) -> Reader:
    """Return the reader of a type. It fails at once if the type, or any within it, is not specified."""
    if name.endswith("?"):
        value = reader(name[:-1])
        return lambda data: value(data) if PRIMITIVES["bool"](data) else None
    if name.startswith("["):
        item = reader(name[1:-1])
        return lambda data: [item(data) for _ in range(integer(data))]
    if name.startswith("("):
        return fields(name[1:-1])
    if name in ENUMS:
        variants = [fields(variant.partition(" ")[2]) for variant in split(ENUMS[name])]
        return lambda data: variants[integer(data)](data)
    return fields(STRUCTS[name]) if name in STRUCTS else PRIMITIVES[name]


EVENTS = {
    int(number): (name, fields(text))
    for number, name, text in re.findall(r"^\| (\d+) \| (\S+) \| [FD] \|(.*?)\|", SPECIFICATION, re.M)
}


def event(data: io.BytesIO) -> str:
    name, read = EVENTS[integer(data)]
    read(data)
    return name


def frames(data: io.BytesIO) -> Iterator[tuple[bytes, io.BytesIO]]:
    """Yield each whole frame with its payload."""
    while header := data.read(9):
        _, length, checksum = struct.unpack("<BII", header)
        payload = take(data, length)
        assert zlib.crc32(header[:5] + payload) == checksum
        yield header + payload, io.BytesIO(payload)


def test_sample_of_every_event_type_is_decoded_to_its_end() -> None:
    samples = [line.split() for line in (ROOT / "log/event/tests/golden/events.txt").read_text().splitlines()]
    assert {name for name, _ in samples} == {name for name, _ in EVENTS.values()}
    for name, encoding in samples:
        data = io.BytesIO(bytes.fromhex(encoding))
        assert (event(data), data.read()) == (name, b"")


def test_export_is_decoded_and_its_hash_chain_holds() -> None:
    _, *batches, (_, trailer) = frames(io.BytesIO((ROOT / "tests/golden/log.forge").read_bytes()))
    head = bytes(32)
    event_count = 0
    for frame, data in batches:
        _, (*_, expected), *_, length = fields("(int, int, int), (int, int, hash), int, int, int")(data)
        assert expected == head
        fields("elapsed int, salt hash")(data)
        origin = reader("(key int?, idempotency hash?, request hash?)?")
        facts = [(origin(data), event(data)) for _ in range(integer(data))]
        decisions = [event(data) for _ in range(integer(data))]
        assert (len(facts) + len(decisions), data.read()) == (length, b"")
        head = blake3(head + frame).digest()
        event_count += length
    assert fields("int, int, (int, int, hash)")(trailer) == [
        len(batches),
        event_count,
        [len(batches), event_count, head],
    ]
