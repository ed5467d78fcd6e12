"""A reference agent for Forge Hub. This file implements Part 1 of the specification, and names its sections."""

import argparse
import asyncio
import contextlib
import datetime
import itertools
import logging
import os
import random
import shutil
import signal
import socket
import ssl
import struct
import sys
from dataclasses import dataclass
from pathlib import Path

import aioquic.asyncio
from aioquic.quic import events
from aioquic.quic.configuration import QuicConfiguration
from blake3 import blake3
from cryptography import x509
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey

import wire
from commands import DELIVERING, RUNNING, Blobs, Task
from wire import Enrolled, Failed, FromHub, Lease, Node, Question, Raw, Reader, Stream, ToHub, Welcome, encode, le64

RELEASE = "reference-agent-1.0"
GREETING = (RELEASE, Raw([4, 4]))
CLOSE_DONE = 0
CLOSE_WRONG_CHAIN = 8
NAP_US = 500_000  # How often a null shard updates its progress.
FINAL_CLOSE_CODES = (2, 3, 9)
NETWORK_ERRORS = (OSError, EOFError)  # Timeouts and lost connections are OSErrors.

log = logging.getLogger("agent")


class Fatal(Exception):
    """The agent cannot go on."""


def save(path: Path, data: bytes) -> None:
    """Write a file that only its owner can read, and that a crash cannot leave half written."""
    draft = path.with_suffix(".new")
    with open(os.open(draft, os.O_WRONLY | os.O_CREAT | os.O_TRUNC, 0o600), "wb") as file:
        file.write(data)
        file.flush()
        os.fsync(file.fileno())
    draft.replace(path)


def self_signed_certificate(key: Ed25519PrivateKey) -> x509.Certificate:
    name = x509.Name.from_rfc4514_string("CN=agent")
    now = datetime.datetime.now(datetime.UTC)
    builder = x509.CertificateBuilder(name, name, key.public_key(), 1, not_valid_before=now, not_valid_after=now)
    return builder.sign(key, None)


class Connection(aioquic.asyncio.QuicConnectionProtocol):
    """Remembers the hub's key, the streams that it has opened, and why the connection was closed."""

    def __init__(self, quic, stream_handler):
        super().__init__(quic, lambda reader, writer: self.streams.put_nowait(Stream(reader, writer)))
        self.streams: asyncio.Queue[Stream] = asyncio.Queue()
        self.close_code: int | None = None
        self.close_reason = ""

    def quic_event_received(self, event: events.QuicEvent) -> None:
        if isinstance(event, events.HandshakeCompleted):
            self.hub_key = event.peer_certificates[0].public_key().public_bytes_raw()
        # Transport errors have codes of their own, and can be told apart by their frame type.
        elif isinstance(event, events.ConnectionTerminated) and event.frame_type is None:
            self.close_code = event.error_code
            self.close_reason = event.reason_phrase
        super().quic_event_received(event)


@contextlib.asynccontextmanager
async def connect(node: Node, key: Ed25519PrivateKey, alpn: str):
    """Yield a connection and its first stream, on which the greeting has been sent ("Connecting")."""
    settings = QuicConfiguration(alpn_protocols=[alpn], idle_timeout=6, verify_mode=ssl.CERT_NONE)
    settings.certificate = self_signed_certificate(key)
    settings.private_key = key
    host, _, port = node.address.rpartition(":")
    options = {"configuration": settings, "create_protocol": Connection, "wait_connected": False}
    async with aioquic.asyncio.connect(host.strip("[]"), int(port), **options) as connection:
        # aioquic lets the hub open 128 streams, which is too few, and has no setting for that.
        connection.quic_connection._local_max_streams_bidi.value = 16 * 4096
        connection.transmit()
        await asyncio.wait_for(connection.wait_connected(), 5)
        if connection.hub_key != node.key:
            raise ConnectionError("the node has the wrong key")
        stream = Stream(*await connection.create_stream())
        stream.send(GREETING)
        yield connection, stream


async def enrol(token: str, key: Ed25519PrivateKey) -> Enrolled:
    """Join the cluster ("Enrolment")."""
    secret, nodes = wire.decode_token(token)
    for node in itertools.cycle(node for node in nodes if node.address):
        try:
            async with connect(node, key, "forge-enrol/1") as (_, stream):
                stream.send(ToHub.ENROL, secret)
                stream.finish()
                number, body = await stream.receive()
            if number == FromHub.ENROLLED:
                return body.take(Enrolled)
            reason = body.take(int)
            if reason != 2:  # A hub without a leader will soon have one.
                raise Fatal(f"the hub has rejected the token for reason {reason}")
        except NETWORK_ERRORS as error:
            log.warning("cannot enrol at %s: %r", node.address, error)
        await asyncio.sleep(1)


async def compute_null(shard: "Shard") -> bytes:
    """Sleep, and return zeros ("The null kind")."""
    payload = shard.question.payload
    if len(payload) != 9 or payload[0] != 1:
        raise Failed("bad_payload", "this is not the payload of a null shard")
    sleep_us, length = struct.unpack("<II", payload[1:])
    for slept_us in range(0, sleep_us, NAP_US):
        shard.progress_permille = 1000 * slept_us // sleep_us
        await asyncio.sleep(min(NAP_US, sleep_us - slept_us) / 1e6)
    return bytes(length)


class Chain:
    """The hash chain of the agent's results ("Signing results")."""

    def __init__(self, position: int = 0, head: bytes = bytes(32)):
        self.position = position
        self.head = Raw(head)
        self.signed = 0
        self.waiting: dict[int, bytes] = {}  # Acks can overtake each other.

    def add(self, position: int, link: bytes) -> None:
        self.waiting[position] = link
        while self.position + 1 in self.waiting:
            self.position += 1
            self.head = Raw(blake3(self.head + self.waiting.pop(self.position)).digest())


@dataclass
class Shard:
    """A lease, from its first `Question` until its `Ack`. It outlives connections, so its stream can change."""

    question: Question
    digest: Raw
    stream: Stream
    task: Task | None = None
    work: asyncio.Task | None = None
    progress_permille: int = 0
    result: bytes | None = None
    failure: Failed | None = None

    def reply(self) -> None:
        if self.result is not None:
            self.stream.send(ToHub.ANSWER, self.digest, self.result, b"")
            self.stream.finish()
        elif self.failure:
            self.stream.send(ToHub.FAILED, self.failure)
            self.stream.finish()
        else:
            self.stream.send(ToHub.ALREADY_RUNNING)

    def hand_back(self) -> None:
        """Give up a shard that has not started, so that another agent gets it."""
        if not self.task or self.task.phase in (RUNNING, DELIVERING) or self.failure:
            return
        self.work.cancel()
        self.failure = Failed("not_started_in_time", "the shard was still waiting")
        self.reply()


class Agent:
    def __init__(self, options: argparse.Namespace, key: Ed25519PrivateKey, identity: Enrolled):
        self.options = options
        self.key = key
        self.identity = identity
        self.features = ["command/9", "null/1"] if options.projects else ["null/1"]
        self.chain = Chain()
        self.incarnation: int | None = None
        self.shards: dict[Lease, Shard] = {}
        self.queue = asyncio.Lock()  # Its waiters are served in order.
        self.free_cpus = asyncio.Semaphore(options.cpus)
        self.pause = 0.1
        self.is_draining = False
        self.is_leaving = False

    async def run(self) -> None:
        """Keep a session open until the agent has left ("Reconnecting")."""
        for turn in itertools.count():
            nodes = [node for node in self.identity.nodes if node.address]
            node = nodes[turn % len(nodes)]
            connection = None
            try:
                async with connect(node, self.key, "forge-agent/1") as (connection, control):
                    await self.session(connection, control)
            except NETWORK_ERRORS as error:
                log.info("disconnected from %s: %r", node.address, error)
            if self.is_finished(connection):
                return
            await asyncio.sleep(self.pause * random.uniform(0.5, 1))
            self.pause = min(2 * self.pause, 3)

    def is_finished(self, connection: Connection | None) -> bool:
        """Follow the table in "When the hub closes the connection"."""
        if connection is None:
            # An agent that has nothing to deliver need not wait for the hub in order to stop.
            return self.is_draining and not self.shards and self.chain.signed == self.chain.position
        log.info("the session has ended with code %s %s", connection.close_code, connection.close_reason)
        if connection.close_code in FINAL_CLOSE_CODES:
            raise Fatal("the hub does not want this agent to reconnect")
        return self.is_leaving and connection.close_code == CLOSE_DONE

    async def session(self, connection: Connection, control: Stream) -> None:
        """Serve one connection until it ends ("Starting a session")."""
        self.is_leaving = False
        control.send(ToHub.HELLO, self.hello())
        helpers = [asyncio.create_task(self.ping(connection))]
        try:
            _, body = await asyncio.wait_for(control.receive(), 20)
            self.welcome(body.take(Welcome), connection)
            helpers.append(asyncio.create_task(self.accept(connection.streams)))
            helpers.append(asyncio.create_task(self.keep_hub_informed(control)))
            await self.listen(control)
        except EOFError:
            # The hub can finish the stream just before it closes the connection, and only the code says why.
            await asyncio.wait_for(connection.wait_closed(), 5)
        finally:
            for helper in helpers:
                helper.cancel()

    def hello(self) -> tuple:
        shards = sorted(self.shards.items())
        held = [lease for lease, shard in shards if shard.result is None]
        results = [(lease, Raw(blake3(shard.result).digest())) for lease, shard in shards if shard.result is not None]
        agent = (self.identity.agent, self.options.cpus, self.capabilities())
        crashed, epoch, process = [], None, None  # These belong to Part 3.
        chain = (self.chain.position, self.chain.head)
        return agent, chain, held, results, crashed, self.incarnation or 0, epoch, process

    def capabilities(self) -> tuple:
        return (
            socket.gethostname(),
            "generic",  # cpu_class
            None,  # gpu
            os.sysconf("SC_PHYS_PAGES") * os.sysconf("SC_PAGE_SIZE"),  # memory_bytes
            shutil.disk_usage(self.options.data).total,  # disk_bytes
            "",  # region
            [],  # software
            [feature.partition("/")[0] for feature in self.features],  # kinds
            sorted(set(self.options.projects)),
            False,  # network
            bool(self.options.projects),  # unconfined, because there is no sandbox
            [],  # secrets
            [],  # volumes
            None,  # time_left_ms
            False,  # is_ephemeral
            RELEASE,
            (True, " ".join(self.features)),
        )

    def welcome(self, welcome: Welcome, connection: Connection) -> None:
        """Follow the steps of "Reconnecting". The first session is like one with a restored hub."""
        if welcome.incarnation != self.incarnation:
            for lease in list(self.shards):
                self.forget(lease)
            self.chain = Chain(welcome.position, welcome.chain)
            self.incarnation = welcome.incarnation
        for lease, state in welcome.leases:
            if state.recorded_at is not None:
                self.acknowledged(lease, state.recorded_at)
            elif state.has_ended:
                self.forget(lease)
        if (self.chain.position, self.chain.head) != (welcome.position, welcome.chain):
            connection.close(CLOSE_WRONG_CHAIN)
            raise Fatal("the hub claims results that this agent has never sent")
        self.chain.signed = welcome.signed
        self.save_nodes(welcome.nodes)
        self.pause = 0.1
        log.info("connected as a%d, with %d results so far", self.identity.agent, welcome.position)

    def save_nodes(self, nodes: list[Node]) -> None:
        self.identity.nodes = nodes
        save(self.options.data / "identity", encode(self.identity))

    async def ping(self, connection: Connection) -> None:
        while True:
            await asyncio.sleep(2)
            connection.quic_connection.send_ping(0)
            connection.transmit()

    async def listen(self, control: Stream) -> None:
        """Handle the messages on the control stream, until the node shuts down."""
        while True:
            number, body = await control.receive()
            match number:
                case FromHub.ADDRESSES:
                    self.save_nodes(body.take(list[Node]))
                case FromHub.DRAIN:
                    self.is_leaving = False  # The code 0 will be our own, and so confirms nothing.
                    return
                case FromHub.SIGNATURE_REJECTED:
                    log.error("the hub has rejected the signature of result %d", body.take(int))
                case FromHub.HAND_BACK:
                    for lease in self.shards.keys() & body.take(list[Lease]):
                        self.shards[lease].hand_back()
                case FromHub.TIME_RAISED:
                    for lease, time_left_ms in body.take(list[tuple[Lease, int]]):
                        if lease in self.shards and (task := self.shards[lease].task):
                            task.time_left_ms = max(task.time_left_ms, time_left_ms)

    async def keep_hub_informed(self, control: Stream) -> None:
        """Sign ten times a second, report every 2 s, and follow the steps of "Shutting down"."""
        has_sent_draining = False
        for tick in itertools.count():
            if self.chain.signed < self.chain.position:
                self.sign(control)
            if self.shards and tick % 20 == 0:
                self.report(control)
            if has_sent_draining and not self.shards:
                control.send(ToHub.LEAVING)
                self.is_leaving = True
                return
            if self.is_draining and not has_sent_draining:
                control.send(ToHub.DRAINING)
                has_sent_draining = True
            await asyncio.sleep(0.1)

    def sign(self, control: Stream) -> None:
        chain = self.chain
        message = f"forge seal v1\0a{self.identity.agent}\0".encode() + le64(chain.position) + chain.head
        control.send(ToHub.SIGN_RESULTS, chain.position, chain.head, Raw(self.key.sign(message)))
        chain.signed = chain.position

    def report(self, control: Stream) -> None:
        """See "Keeping leases alive" and "Reporting a task". This agent does not measure its load."""
        leases = [(lease, shard.progress_permille) for lease, shard in self.shards.items()]
        tasks = [shard.task for shard in self.shards.values() if shard.task and shard.task.phase]
        attempts = [(task.question.lease, task.phase, task.ran_ms, None, Blobs.transferred_bytes) for task in tasks]
        control.send(ToHub.REPORT, 0, leases, attempts, [])

    async def accept(self, streams: asyncio.Queue) -> None:
        """Serve the streams that the hub opens. They wait in a queue until `Welcome` has been handled."""
        async with asyncio.TaskGroup() as group:
            while True:
                group.create_task(self.serve(await streams.get()))

    async def serve(self, stream: Stream) -> None:
        with contextlib.suppress(*NETWORK_ERRORS):
            number, body = await stream.receive()
            if number == FromHub.QUESTION and not self.is_leaving:
                await self.serve_lease(body.take(Question), stream)
            elif number == FromHub.READ_LOG:
                _lease, _which_log, offset = body.take(tuple[Lease, int, int])
                stream.send(ToHub.LOG, offset, b"", 0)
        stream.finish()

    async def serve_lease(self, question: Question, stream: Stream) -> None:
        """Start a shard unless it is known, and wait for the hub's last word on it ("Computing a shard")."""
        if shard := self.shards.get(question.lease):
            shard.stream = stream
            shard.reply()
        else:
            self.start(question, stream)
        with contextlib.suppress(ConnectionResetError):  # A reset of the stream is a cancellation.
            number, body = await stream.receive()
            if number == FromHub.ACK:
                position, outcome = body.take(tuple[int, int])
                self.acknowledged(question.lease, position)
                if outcome != 0:
                    log.warning("the hub has not accepted the result of %s", question.lease)
        self.forget(question.lease)  # The other messages, `Cancel` and `FailureRecorded`, end the lease too.

    def start(self, question: Question, stream: Stream) -> None:
        prefix = b"forge question v1\0" + self.identity.cluster + question.spec + question.kind.encode() + b"\0"
        digest = blake3(prefix + le64(question.version) + question.payload).digest()
        shard = Shard(question, Raw(digest), stream, Task(question) if question.terms else None)
        shard.work = asyncio.create_task(self.work_on(shard))
        self.shards[question.lease] = shard

    async def work_on(self, shard: Shard) -> None:
        try:
            async with contextlib.AsyncExitStack() as held_cpus:
                await self.wait_for_cpus(shard.question, held_cpus)
                shard.result = await self.compute(shard)
        except Failed as failure:
            shard.failure = Failed(failure.code, failure.detail[:1000])
        except Exception as error:
            log.exception("%s has failed", shard.question.lease)
            shard.failure = Failed("agent_error", repr(error)[:1000])
        shard.reply()

    async def wait_for_cpus(self, question: Question, held_cpus: contextlib.AsyncExitStack) -> None:
        patience = None if question.hand_back_after_ms is None else question.hand_back_after_ms / 1000
        try:
            async with asyncio.timeout(patience), self.queue:
                for _ in range(min(question.cpus, self.options.cpus)):
                    await held_cpus.enter_async_context(self.free_cpus)
        except TimeoutError:
            raise Failed("not_started_in_time", "no CPU became free") from None

    async def compute(self, shard: Shard) -> bytes:
        """Check that the user has agreed to such work, whatever the hub says ("Consent and features")."""
        question = shard.question
        needed = [f"{question.kind}/{question.version}", *(question.terms.features.split() if question.terms else [])]
        if not set(needed) <= set(self.features):
            raise Failed("unknown_kind", f"this agent offers only {' '.join(self.features)}")
        if question.kind == "null":
            return await compute_null(shard)
        return await shard.task.run(self.options.data.resolve() / "tasks")

    def acknowledged(self, lease: Lease, position: int) -> None:
        shard = self.shards.pop(lease, None)
        if shard and shard.result is not None:
            self.chain.add(position, f"{lease}\1".encode() + blake3(shard.result).digest() + shard.digest)

    def forget(self, lease: Lease) -> None:
        if shard := self.shards.pop(lease, None):
            shard.work.cancel()

    def drain(self) -> None:
        log.info("finishing %d shards before stopping", len(self.shards))
        self.is_draining = True


def parse_options() -> argparse.Namespace:
    parser = argparse.ArgumentParser(description="A reference agent for Forge Hub. It has no sandbox.")
    parser.add_argument("token", nargs="?", help="from `forge invite --provider NAME`; needed only the first time")
    parser.add_argument("--data", type=Path, required=True, metavar="DIR", help="where the agent keeps its identity")
    parser.add_argument("--cpus", type=int, default=os.cpu_count(), metavar="N", help="how many CPUs to offer")
    parser.add_argument(
        "--run-commands-unconfined-for",
        action="append",
        default=[],
        dest="projects",
        metavar="PROJECT",
        help="let this project run any program with all of your rights (repeatable)",
    )
    return parser.parse_args()


async def main(options: argparse.Namespace) -> None:
    options.data.mkdir(mode=0o700, parents=True, exist_ok=True)
    shutil.rmtree(options.data / "tasks", ignore_errors=True)  # A crash can leave folders behind.
    (options.data / "tasks").mkdir(exist_ok=True)
    key_file = options.data / "key"
    if not key_file.exists():
        save(key_file, Ed25519PrivateKey.generate().private_bytes_raw())
    key = Ed25519PrivateKey.from_private_bytes(key_file.read_bytes())
    identity_file = options.data / "identity"
    if not identity_file.exists():
        if not options.token:
            raise Fatal("the first start needs a token")
        save(identity_file, encode(await enrol(options.token, key)))
    agent = Agent(options, key, Reader(identity_file.read_bytes()).take(Enrolled))
    for number in (signal.SIGTERM, signal.SIGINT):
        asyncio.get_running_loop().add_signal_handler(number, agent.drain)
    await agent.run()


if __name__ == "__main__":
    logging.basicConfig(format="%(asctime)s %(message)s")
    log.setLevel(logging.INFO)
    try:
        asyncio.run(main(parse_options()))
    except (Fatal, ValueError) as error:
        sys.exit(f"error: {error}")
