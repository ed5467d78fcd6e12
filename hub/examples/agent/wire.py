"""Values, frames and messages. Each dataclass is a table of the specification, with its fields in the same order."""

import asyncio
import base64
import io
import struct
import zlib
from dataclasses import astuple, dataclass, fields, is_dataclass
from enum import IntEnum
from typing import get_args, get_origin

MAX_MESSAGE_BYTES = 1_048_567


class Raw(bytes):
    """Bytes that are sent without a length. All that an agent receives have 32 bytes: digests, keys and secrets."""


def encode(*values) -> bytes:
    """Encode values one after another ("Encoding").

    A variant is the tuple `(number, fields...)`. An optional is `None` or `(True, value)`.
    """
    return b"".join(encode_value(value) for value in values)


def encode_value(value) -> bytes:
    match value:
        case None:
            return b"\0"
        case int() if value < 0x80:
            return bytes([value])
        case int():
            return bytes([value & 0x7F | 0x80]) + encode(value >> 7)
        case Raw():
            return value
        case bytes():
            return encode(len(value)) + value
        case str():
            return encode(value.encode(errors="replace"))
        case list():
            return encode(len(value), *value)
        case tuple():
            return encode(*value)
    return encode(*astuple(value))


class Reader(io.BytesIO):
    """Decodes values according to their Python types ("Encoding"). `int` stands for `uint`."""

    def take(self, kind):
        if kind is int:
            (byte,) = self.read(1)
            return byte if byte < 0x80 else byte & 0x7F | self.take(int) << 7
        if kind is bool:
            return self.take(int) == 1
        if kind is Raw:
            return Raw(self.read(32))
        if kind is bytes:
            return self.read(self.take(int))
        if kind is str:
            return self.take(bytes).decode()
        if hasattr(kind, "decode"):
            return kind.decode(self)
        if is_dataclass(kind):
            return kind(*(self.take(field.type) for field in fields(kind)))
        parts = get_args(kind)
        if get_origin(kind) is list:
            return [self.take(parts[0]) for _ in range(self.take(int))]
        if get_origin(kind) is tuple:
            return tuple(self.take(part) for part in parts)
        return self.take(parts[0]) if self.take(bool) else None  # All that is left is `T | None`.


def le64(number: int) -> bytes:
    return number.to_bytes(8, "little")


@dataclass
class Stream:
    """A QUIC stream that carries one message in each frame ("Frames")."""

    reader: asyncio.StreamReader
    writer: asyncio.StreamWriter

    def send(self, *values) -> None:
        message = encode(*values)
        header = struct.pack("<BI", 1, len(message))
        checksum = struct.pack("<I", zlib.crc32(header + message))
        if not self.writer.is_closing():
            self.writer.write(header + checksum + message)

    async def receive(self) -> tuple[int, Reader]:
        """Return the number of the next message, and a reader for its fields."""
        header = await self.reader.readexactly(9)
        version, length, checksum = struct.unpack("<BII", header)
        if version != 1 or length > MAX_MESSAGE_BYTES:
            raise ConnectionError("a frame has a bad header")
        message = await self.reader.readexactly(length)
        if zlib.crc32(header[:5] + message) != checksum:
            raise ConnectionError("a frame has a bad checksum")
        body = Reader(message)
        return body.take(int), body

    def finish(self) -> None:
        self.writer.write_eof()


class ToHub(IntEnum):
    SIGN_RESULTS = 1
    REPORT = 2
    DRAINING = 3
    LEAVING = 4
    ENROL = 5
    ALREADY_RUNNING = 6
    FAILED = 7
    LOG = 11
    ANSWER = 17
    HELLO = 18


class FromHub(IntEnum):
    WELCOME = 0
    ADDRESSES = 1
    DRAIN = 2
    SIGNATURE_REJECTED = 3
    ENROLLED = 4
    ACK = 7
    READ_LOG = 10
    TIME_RAISED = 12
    HAND_BACK = 14
    QUESTION = 16


@dataclass(frozen=True, order=True)
class Lease:
    job: int
    shard: int
    attempt: int

    def __str__(self) -> str:
        return f"j{self.job}.{self.shard}.{self.attempt}"


@dataclass
class Node:
    address: str
    url: str
    key: Raw


def decode_token(token: str) -> tuple[Raw, list[Node]]:
    """Return a token's secret and nodes ("Enrolment")."""
    data = base64.urlsafe_b64decode(token.removeprefix("fa_") + "==")
    if data[:1] != b"\2" or data[-4:] != struct.pack("<I", zlib.crc32(data[:-4] + b"fa_")):
        raise ValueError("this is not a complete token for an agent")
    _cluster, secret, nodes = Reader(data[1:-4]).take(tuple[Raw, Raw, list[Node]])
    return secret, nodes


@dataclass
class Enrolled:
    agent: int
    provider: int
    cluster: Raw
    nodes: list[Node]


@dataclass
class LeaseState:
    has_ended: bool = False
    recorded_at: int | None = None

    @classmethod
    def decode(cls, reader: Reader) -> "LeaseState":
        variant = reader.take(int)
        if variant == 1:
            position, outcome = reader.take(tuple[int, int])
            if outcome == 1:
                reader.take(int)  # Why the result was rejected, which makes no difference to the chain.
            return cls(recorded_at=position)
        if variant == 2:
            reader.take(int)  # Why the lease has ended.
        return cls(has_ended=variant == 2)


@dataclass
class Welcome:
    epoch: int
    position: int
    chain: Raw
    signed: int
    leases: list[tuple[Lease, LeaseState]]
    nodes: list[Node]
    incarnation: int


@dataclass
class BlobAccess:
    bases: list[str]
    ca: str | None
    hints: list[tuple[Raw, int, str]]
    read_query: str | None
    write_query: str


@dataclass
class Terms:
    attempt: int
    batch_size: int
    time_left_ms: int
    checkpoint: Raw | None
    submitter: int | None
    project_name: str
    gpus: int
    features: str


@dataclass
class Question:
    spec: Raw
    lease: Lease
    project: int
    kind: str
    version: int
    cpus: int
    memory_bytes: int
    gpu_permille: int
    disk_bytes: int
    hand_back_after_ms: int | None
    payload: bytes
    blobs: BlobAccess | None
    terms: Terms | None


@dataclass
class Failed(Exception):
    """Raised when a shard cannot produce a result, and then sent to the hub."""

    code: str
    detail: str
    never_started: bool = False
