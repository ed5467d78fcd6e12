//! Tests the agent against a fake hub, over QUIC on loopback.

use super::support::WAIT;
use super::support::frames::read;
use forge_agent::attempt::AgentHost;
use forge_agent::host::Stop;
use forge_agent::{AgentConfig, AgentHandle, Executor, Fleet, Registry, Stopped};
use forge_event::{AgentId, Digest, JobId, LeaseId, ProjectId, ProviderId, ResultOutcome, ShardIndex, signing};
use forge_network::{Identity, verify};
use forge_protocol::limits::FRAME_BYTES_MAX;
use forge_protocol::message::Secret;
use forge_protocol::{
    ALPN_AGENT, ALPN_ENROL, AgentToHub, Assembler, Assign, CancelReason, CloseCode, EnrolRejection, Enrolled, Greeting,
    Hello, HubAddress, HubToAgent, LeaseState, Token, TokenKind, Welcome, frame,
};
use quinn::{Connection, Endpoint, RecvStream, SendStream, TransportConfig};
use std::net::{Ipv4Addr, SocketAddr};
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};
use tempfile::TempDir;

const AGENT: AgentId = AgentId(37);
const CLUSTER: Digest = Digest([1; 32]);
const SPEC: Digest = Digest([2; 32]);

/// A hub that serves one connection at a time.
struct FakeHub {
    endpoint: Endpoint,
    address: HubAddress,
}

impl FakeHub {
    fn start(seed: u8) -> FakeHub {
        FakeHub::start_with(seed, TransportConfig::default())
    }

    fn start_with(seed: u8, transport: TransportConfig) -> FakeHub {
        let identity = Identity::from_seed([seed; 32]);
        let mut config = identity.server_config(&[ALPN_AGENT, ALPN_ENROL]);
        config.transport_config(Arc::new(transport));
        let endpoint = Endpoint::server(config, SocketAddr::from((Ipv4Addr::LOCALHOST, 0))).expect("bind a socket");
        let address = endpoint.local_addr().expect("bind").to_string();
        FakeHub { endpoint, address: HubAddress { address, url: String::new(), public_key: identity.public_key() } }
    }

    async fn accept(&self) -> Connection {
        let incoming = tokio::time::timeout(WAIT, self.endpoint.accept())
            .await
            .expect("accept in time")
            .expect("the stream is open");
        incoming.await.expect("complete the handshake")
    }

    fn token(&self) -> String {
        let hubs = vec![self.address.clone()];
        Token { kind: TokenKind::Agent, cluster: CLUSTER, secret: Secret([5; 32]), hubs }.encode()
    }

    async fn respond_to_enrolment(&self, response: HubToAgent) {
        let connection = self.accept().await;
        let (mut send, mut recv) = connection.accept_bi().await.expect("open a stream");
        let bytes = recv.read_to_end(FRAME_BYTES_MAX).await.expect("a frame");
        assert_eq!(bytes, Greeting::of_agent().followed_by(&AgentToHub::Enrol { secret: Secret([5; 32]) }));
        send.write_all(&frame::encode(&response)).await.expect("write");
        send.finish().expect("the stream is open");
        connection.closed().await;
    }

    async fn enrol(&self, data: &Path) {
        let hubs = vec![self.address.clone()];
        let enrolled = Enrolled { agent: AGENT, provider: ProviderId(12), cluster: CLUSTER, hubs };
        let token = self.token();
        let fleet = Fleet::default();
        let (response, ()) =
            tokio::join!(fleet.enrol(&token, data), self.respond_to_enrolment(HubToAgent::Enrolled(enrolled)));
        assert_eq!(response.expect("enrol").agent, AGENT);
    }

    /// Enrols an agent with its data in `folder`, and starts it.
    async fn agent(&self, folder: &TempDir, config: AgentConfig) -> AgentHandle {
        self.enrol(folder.path()).await;
        Fleet::default().start(config).await.expect("start")
    }

    /// Accepts the next session from an agent that holds no leases.
    async fn session(&self, log: &Log) -> Session {
        let mut session = Session::accept(self).await;
        session.welcome(log, vec![]).await;
        session
    }
}

fn folder() -> TempDir {
    tempfile::tempdir().expect("create a temporary directory")
}

fn plain(folder: &TempDir) -> AgentConfig {
    AgentConfig::new(folder.path())
}

/// The hub's side of a session.
struct Session {
    connection: Connection,
    control_send: SendStream,
    control: RecvStream,
    assembler: Assembler,
    hello: Hello,
}

impl Session {
    async fn accept(hub: &FakeHub) -> Session {
        let connection = hub.accept().await;
        let (control_send, mut control) = connection.accept_bi().await.expect("the control stream");
        let mut assembler = Assembler::new();
        read::<Greeting>(&mut control, &mut assembler).await;
        let AgentToHub::Hello(hello) = read(&mut control, &mut assembler).await else { panic!("expected Hello") };
        Session { connection, control_send, control, assembler, hello }
    }

    async fn welcome(&mut self, log: &Log, leases: Vec<(LeaseId, LeaseState)>) {
        let position = log.position;
        let chain = log.chain;
        let welcome = Welcome {
            epoch: 1,
            position,
            chain,
            signed: log.signed,
            leases,
            hubs: vec![],
            incarnation: self.hello.incarnation,
        };
        self.send(&HubToAgent::Welcome(welcome)).await;
    }

    async fn send(&mut self, message: &HubToAgent) {
        self.control_send.write_all(&frame::encode(message)).await.expect("write");
    }

    async fn receive(&mut self) -> AgentToHub {
        loop {
            let message = read(&mut self.control, &mut self.assembler).await;
            if !matches!(message, AgentToHub::Report { .. }) {
                return message;
            }
        }
    }

    async fn open(&self, assign: Assign) -> (SendStream, RecvStream) {
        let (mut send, recv) = self.connection.open_bi().await.expect("open a stream");
        send.write_all(&frame::encode(&HubToAgent::Question { spec: SPEC, assign })).await.expect("write");
        (send, recv)
    }

    async fn signed(&mut self, log: &mut Log, key: [u8; 32]) {
        while log.signed < log.position {
            let AgentToHub::SignResults(signature) = self.receive().await else { panic!("expected a signature") };
            assert!(signature.upto <= log.position);
            let message = signing::message(AGENT, signature.upto, &signature.head);
            assert!(verify(&key, &message, &signature.signature), "invalid signature: {signature:?}");
            if signature.upto == log.position {
                assert_eq!(signature.head, log.chain);
            }
            log.signed = signature.upto;
        }
    }
}

/// The hub's record of the agent's result chain.
#[derive(Default)]
struct Log {
    position: u64,
    chain: [u8; 32],
    signed: u64,
}

impl Log {
    fn record(&mut self, assign: &Assign, digest: Digest) -> u64 {
        self.chain = signing::extend(&self.chain, assign.lease, &digest, Some(assign.question(CLUSTER, SPEC)));
        self.position += 1;
        self.position
    }
}

fn lease(shard: ShardIndex) -> LeaseId {
    LeaseId { job: JobId(9), shard, attempt: 1 }
}

fn assign(kind: &str, shard: ShardIndex, payload: Vec<u8>) -> Assign {
    Assign {
        lease: lease(shard),
        project: ProjectId(1),
        kind: kind.into(),
        adapter_version: forge_projections::Adapters::newest(&forge_adapters::Registry, kind)
            .map_or(1, |a| a.version()),
        resources: forge_event::Resources::one_cpu(0),
        hand_back_after: None,
        payload,
        blobs: None,
        task: None,
    }
}

fn null(shard: ShardIndex) -> Assign {
    null_of(shard, 0)
}

fn null_of(shard: ShardIndex, result_bytes: u32) -> Assign {
    assign("null", shard, forge_adapters::null::Payload { sleep_us: 0, result_bytes }.encode().to_vec())
}

async fn result_of(recv: &mut RecvStream, assembler: &mut Assembler) -> (Digest, Vec<u8>) {
    match read(recv, assembler).await {
        AgentToHub::Answer { bytes, .. } => (Digest::of(&bytes), bytes),
        other => panic!("expected a result, got {other:?}"),
    }
}

async fn acknowledge(send: &mut SendStream, position: u64) {
    let ack = HubToAgent::Ack { position, outcome: ResultOutcome::Accepted };
    send.write_all(&frame::encode(&ack)).await.expect("write");
    send.finish().expect("the stream is open");
}

fn key_of(folder: &TempDir) -> [u8; 32] {
    Identity::load(&folder.path().join("agent.key")).expect("load the key").public_key()
}

#[tokio::test]
async fn shards_are_acknowledged_and_signed_before_the_agent_leaves() {
    let hub = FakeHub::start(1);
    let folder = folder();
    let agent = hub.agent(&folder, plain(&folder)).await;
    let mut log = Log::default();
    let mut session = hub.session(&log).await;
    agent.ready().await.expect("establish a session");
    let mut streams = vec![];
    for shard in 0..200 {
        streams.push((shard, session.open(null(shard)).await));
    }
    for (shard, (send, recv)) in &mut streams {
        let (digest, bytes) = result_of(recv, &mut Assembler::new()).await;
        assert_eq!(bytes, b"");
        let position = log.record(&null(*shard), digest);
        acknowledge(send, position).await;
    }
    session.signed(&mut log, key_of(&folder)).await;
    let (stopped, ()) = tokio::join!(agent.drain(), async {
        assert_eq!(session.receive().await, AgentToHub::Draining);
        assert_eq!(session.receive().await, AgentToHub::Leaving);
        session.connection.close(CloseCode::Done.number().into(), b"done");
    });
    assert_eq!(stopped, Stopped::Drained);
}

/// An executor whose shards finish once a given bit is set. It counts how many shards were started.
struct Gate {
    opened: Arc<AtomicU32>,
    starts: Arc<AtomicU32>,
}

impl Executor for Gate {
    fn kind(&self) -> &str {
        "gate"
    }

    fn version(&self) -> u16 {
        1
    }

    fn run(&self, payload: &[u8], host: &mut dyn AgentHost) -> Result<Vec<u8>, Stop> {
        self.starts.fetch_add(1, Ordering::SeqCst);
        loop {
            host.progress(0, 1)?;
            if self.opened.load(Ordering::SeqCst) & (1 << payload[0]) != 0 {
                return Ok(payload.to_vec());
            }
            std::thread::yield_now();
        }
    }
}

/// Returns a one-CPU configuration that runs only [`Gate`], along with the gate's bits and start counter.
fn gated(folder: &TempDir) -> (AgentConfig, Arc<AtomicU32>, Arc<AtomicU32>) {
    let opened = Arc::new(AtomicU32::new(0));
    let starts = Arc::new(AtomicU32::new(0));
    let gate = Gate { opened: opened.clone(), starts: starts.clone() };
    let config = AgentConfig { cpus: 1, registry: Registry::default().with(gate), ..plain(folder) };
    (config, opened, starts)
}

#[tokio::test]
async fn reconnected_agent_keeps_its_leases() {
    let hub = FakeHub::start(2);
    let folder = folder();
    let (config, opened, starts) = gated(&folder);
    let agent = hub.agent(&folder, config).await;
    let mut log = Log::default();
    let first = hub.session(&log).await;
    let (_send, mut recv) = first.open(assign("gate", 1, vec![7])).await;
    let (_send2, mut recv2) = first.open(assign("gate", 2, vec![8])).await;
    opened.fetch_or(1 << 7, Ordering::SeqCst);
    // One shard finishes but is not acknowledged, while the other keeps running.
    let mut assembler = Assembler::new();
    let (digest, _) = result_of(&mut recv, &mut assembler).await;
    drop((recv, &mut recv2));
    first.connection.close(CloseCode::GoingAway.number().into(), b"");

    let mut second = Session::accept(&hub).await;
    assert_eq!(second.hello.unacknowledged, [(lease(1), digest)]);
    assert_eq!(second.hello.held, [lease(2)]);
    let recorded = LeaseState::Recorded {
        position: log.record(&assign("gate", 1, vec![7]), digest),
        outcome: ResultOutcome::Accepted,
    };
    second.welcome(&log, vec![(lease(2), LeaseState::Live), (lease(1), recorded)]).await;
    let (mut send, mut recv) = second.open(assign("gate", 2, vec![8])).await;
    let mut assembler = Assembler::new();
    assert_eq!(read::<AgentToHub>(&mut recv, &mut assembler).await, AgentToHub::AlreadyRunning);
    opened.fetch_or(1 << 8, Ordering::SeqCst);
    let (digest, bytes) = result_of(&mut recv, &mut assembler).await;
    assert_eq!(bytes, [8]);
    acknowledge(&mut send, log.record(&assign("gate", 2, vec![8]), digest)).await;
    second.signed(&mut log, key_of(&folder)).await;
    assert_eq!(starts.load(Ordering::SeqCst), 2);
    agent.stop();
    assert_eq!(agent.ended().await, Stopped::Stopped);
}

#[tokio::test]
async fn unread_result_does_not_block_other_streams() {
    // Use a small receive window, so that most of a result stays buffered at the agent.
    let mut transport = TransportConfig::default();
    transport.stream_receive_window((8 * 1024_u32).into());
    let hub = FakeHub::start_with(9, transport);
    let folder = folder();
    let agent = hub.agent(&folder, plain(&folder)).await;
    let mut log = Log::default();
    let mut session = hub.session(&log).await;
    let (mut stalled_send, mut stalled) = session.open(null_of(0, 20_000)).await;
    let mut half = Assembler::new();
    half.push(&stalled.read_chunk(4096, true).await.expect("read").expect("the stream has more data").bytes);
    let mut streams = vec![];
    for shard in 1..40 {
        streams.push((shard, session.open(null_of(shard, 20_000)).await));
    }
    // Read in reverse order to show that the streams are independent.
    for (shard, (send, recv)) in streams.iter_mut().rev() {
        let (digest, _) = result_of(recv, &mut Assembler::new()).await;
        acknowledge(send, log.record(&null_of(*shard, 20_000), digest)).await;
    }
    let (digest, bytes) = result_of(&mut stalled, &mut half).await;
    assert_eq!(bytes.len(), 20_000);
    acknowledge(&mut stalled_send, log.record(&null_of(0, 20_000), digest)).await;
    session.signed(&mut log, key_of(&folder)).await;
    agent.stop();
    agent.ended().await;
}

#[tokio::test]
async fn cancelled_shard_frees_its_cpu() {
    let hub = FakeHub::start(3);
    let folder = folder();
    let (config, opened, _) = gated(&folder);
    let agent = hub.agent(&folder, config).await;
    let log = Log::default();
    let session = hub.session(&log).await;
    let (mut send, _recv) = session.open(assign("gate", 1, vec![1])).await;
    let (mut reset, _recv_reset) = session.open(assign("gate", 2, vec![2])).await;
    let cancel = HubToAgent::Cancel { reason: CancelReason::Expired };
    send.write_all(&frame::encode(&cancel)).await.expect("write");
    send.finish().expect("the stream is open");
    reset.reset(CloseCode::Cancelled.number().into()).expect("the stream is open");
    let (_send, mut recv) = session.open(assign("gate", 3, vec![3])).await;
    opened.fetch_or(1 << 3, Ordering::SeqCst);
    let (_, bytes) = result_of(&mut recv, &mut Assembler::new()).await;
    assert_eq!(bytes, [3]);
    agent.stop();
    agent.ended().await;
}

#[tokio::test]
async fn shard_that_waits_behind_a_long_one_is_handed_back_if_it_may_be() {
    let hub = FakeHub::start(10);
    let folder = folder();
    let agent = hub.agent(&folder, AgentConfig { cpus: 1, ..plain(&folder) }).await;
    let session = hub.session(&Log::default()).await;
    let sleeping = |shard, sleep_us, may_hand_back: bool| {
        let payload = forge_adapters::null::Payload { sleep_us, result_bytes: 1 }.encode().to_vec();
        Assign {
            hand_back_after: may_hand_back.then_some(forge_event::DurationMs(2000)),
            ..assign("null", shard, payload)
        }
    };
    let (mut long, _recv) = session.open(sleeping(1, 600_000_000, true)).await;
    let (_send, mut patient) = session.open(sleeping(2, 1, false)).await;
    let (_send, mut recv) = session.open(sleeping(3, 1, true)).await;
    let answer = read(&mut recv, &mut Assembler::new()).await;
    assert!(matches!(&answer, AgentToHub::Failed { code, .. } if code == "not_started_in_time"), "{answer:?}");
    long.reset(CloseCode::Cancelled.number().into()).expect("the stream is open");
    result_of(&mut patient, &mut Assembler::new()).await;
    agent.stop();
    agent.ended().await;
}

#[tokio::test]
async fn unsupported_shards_are_reported() {
    let hub = FakeHub::start(4);
    let folder = folder();
    let agent = hub.agent(&folder, plain(&folder)).await;
    let session = hub.session(&Log::default()).await;
    for (kind, payload, expected) in [("nonsense", vec![], "unknown_kind"), ("monte_carlo", vec![1], "bad_payload")] {
        let (mut send, mut recv) = session.open(assign(kind, 1, payload)).await;
        match read(&mut recv, &mut Assembler::new()).await {
            AgentToHub::Failed { code, .. } => assert_eq!(code, expected),
            other => panic!("expected a failure, got {other:?}"),
        }
        send.write_all(&frame::encode(&HubToAgent::FailureRecorded)).await.expect("write");
        send.finish().expect("the stream is open");
        // Wait for the agent to read the last message before assigning the same lease again.
        let _ = send.stopped().await;
    }
    agent.stop();
    agent.ended().await;
}

#[tokio::test]
async fn hub_with_another_key_is_rejected() {
    let hub = FakeHub::start(5);
    let other = FakeHub::start(6);
    let folder = folder();
    let address = HubAddress { public_key: other.address.public_key, ..hub.address.clone() };
    let token = Token { kind: TokenKind::Agent, cluster: CLUSTER, secret: Secret([5; 32]), hubs: vec![address] };
    let token = token.encode();
    let rejected = async {
        while let Some(incoming) = hub.endpoint.accept().await {
            assert!(incoming.await.is_err(), "the agent should abort the handshake");
        }
    };
    let fleet = Fleet::default();
    tokio::select! {
        biased;
        () = rejected => panic!("the endpoint closed unexpectedly"),
        response = fleet.enrol(&token, folder.path()) => assert!(response.is_err()),
    }
}

#[tokio::test]
async fn used_token_is_rejected() {
    let hub = FakeHub::start(7);
    let folder = folder();
    let token = hub.token();
    let rejection = hub.respond_to_enrolment(HubToAgent::EnrolRejected(EnrolRejection::Spent));
    let data = folder.path().join("new");
    let fleet = Fleet::default();
    let (response, ()) = tokio::join!(fleet.enrol(&token, &data), rejection);
    assert_eq!(response.expect_err("rejected").code(), Some("enrolment_spent"));
    assert!(!data.exists(), "a rejected enrolment left files behind");
}

#[tokio::test]
async fn removed_agent_does_not_reconnect() {
    let hub = FakeHub::start(8);
    let folder = folder();
    let agent = hub.agent(&folder, plain(&folder)).await;
    let session = Session::accept(&hub).await;
    session.connection.close(CloseCode::Unknown.number().into(), b"");
    assert_eq!(agent.ended().await, Stopped::Unknown);
    assert_eq!(agent.ready().await, Err(Stopped::Unknown));
}
