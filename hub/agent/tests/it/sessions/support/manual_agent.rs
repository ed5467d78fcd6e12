//! A minimal agent built on the protocol crate, which pauses in the middle of its first result.

use super::TestHub;
use super::frames::read;
use forge_agent::capabilities::offer;
use forge_event::{Digest, LeaseId, signing};
use forge_network::Identity;
use forge_protocol::limits::{KEEP_ALIVE_MS, attempt_streams_max};
use forge_protocol::{
    ALPN_AGENT, AgentSession, AgentToHub, Assembler, AssignAction, AttemptOutcome, Greeting, HubToAgent, Now,
    Signature, SignatureDue, frame,
};
use quinn::{Connection, Endpoint, RecvStream, SendStream, TransportConfig};
use std::net::{Ipv4Addr, SocketAddr};
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::{Mutex, oneshot};
use tokio::task::JoinHandle;

/// State shared by the agent's streams.
struct Shared {
    machine: AgentSession,
    control: SendStream,
    key: Identity,
    cluster: Digest,
    /// The clock in milliseconds. Each acknowledgement advances it far enough that a signature is due.
    now: u64,
}

/// The running agent, which stops on drop.
pub struct ManualAgent {
    connection: Connection,
    /// Resumes sending the first result.
    pub release: oneshot::Sender<()>,
    /// Receives the lease of the first result once half of it is sent.
    pub stalled: oneshot::Receiver<LeaseId>,
    _endpoint: Endpoint,
    _work: JoinHandle<()>,
}

impl TestHub {
    /// Enrols an agent that completes every `null` shard immediately, but stalls while sending its first result.
    pub async fn manual_agent(&mut self, folder: &Path) -> ManualAgent {
        let agent = self.enrol(folder).await;
        let key = Identity::load(&folder.join("agent.key")).expect("an enrolled agent has a key file");
        let mut config = key.client_config(ALPN_AGENT, &[self.address.public_key]);
        let mut transport = TransportConfig::default();
        transport
            .max_concurrent_bidi_streams(attempt_streams_max(1).into())
            .keep_alive_interval(Some(Duration::from_millis(KEEP_ALIVE_MS)));
        config.transport_config(Arc::new(transport));
        let endpoint = Endpoint::client(SocketAddr::from((Ipv4Addr::LOCALHOST, 0))).expect("bind a socket");
        let at = self.address.address.parse().expect("valid address");
        let connection = endpoint
            .connect_with(config, at, "forge")
            .expect("valid server name")
            .await
            .expect("complete the handshake");
        let mut machine = AgentSession::new(agent, 0, signing::START);
        let (mut control, mut recv) = connection.open_bi().await.expect("open a stream");
        let hello = AgentToHub::Hello(machine.hello(1, offer(&forge_agent::AgentConfig::new("."), [])));
        control.write_all(&Greeting::of_agent().followed_by(&hello)).await.expect("write");
        let HubToAgent::Welcome(welcome) = read(&mut recv, &mut Assembler::new()).await else {
            panic!("expected Welcome")
        };
        machine.handle_welcome(&welcome, Now(0)).expect("a new agent");
        let shared = Arc::new(Mutex::new(Shared { machine, control, key, cluster: self.handle.cluster(), now: 0 }));
        let (release, released) = oneshot::channel();
        let (half, stalled) = oneshot::channel();
        let work = tokio::spawn(work(connection.clone(), recv, shared, (half, released)));
        ManualAgent { connection, release, stalled, _endpoint: endpoint, _work: work }
    }
}

impl ManualAgent {
    /// Whether the original connection is still open.
    pub fn is_connected(&self) -> bool {
        self.connection.close_reason().is_none()
    }
}

type Stall = (oneshot::Sender<LeaseId>, oneshot::Receiver<()>);

/// Serves all streams concurrently until the connection ends.
async fn work(connection: Connection, _control: RecvStream, shared: Arc<Mutex<Shared>>, stall: Stall) {
    let mut stall = Some(stall);
    while let Ok((send, recv)) = connection.accept_bi().await {
        tokio::spawn(attempt(send, recv, shared.clone(), stall.take()));
    }
}

/// Handles one shard from assignment to signature.
async fn attempt(mut send: SendStream, mut recv: RecvStream, shared: Arc<Mutex<Shared>>, stall: Option<Stall>) {
    let mut assembler = Assembler::new();
    let HubToAgent::Question { spec, assign } = read(&mut recv, &mut assembler).await else {
        panic!("expected Question")
    };
    let payload = forge_adapters::null::Payload::decode(&assign.payload).expect("decode the payload");
    let bytes = vec![0; payload.result_bytes as usize];
    let result = {
        let mut shared = shared.lock().await;
        let question = assign.question(shared.cluster, spec);
        assert_eq!(shared.machine.handle_assign(assign.lease, question), AssignAction::Run);
        assert!(shared.machine.handle_finished(assign.lease, AttemptOutcome::of(bytes)));
        frame::encode(&shared.machine.outcome_message(assign.lease).expect("the shard has finished"))
    };
    let (first, rest) = result.split_at(result.len() / 2);
    send.write_all(first).await.expect("write");
    if let Some((half, released)) = stall {
        half.send(assign.lease).expect("the test is waiting");
        // Wait until the test lets this agent send the second half. An error means that the test has ended.
        let Ok(()) = released.await else { return };
    }
    send.write_all(rest).await.expect("write");
    send.finish().expect("the stream is open");
    let HubToAgent::Ack { position, .. } = read(&mut recv, &mut assembler).await else { panic!("expected Ack") };
    let mut shared = shared.lock().await;
    shared.now += 1000;
    let now = shared.now;
    shared.machine.handle_ack(assign.lease, position, Now(now)).expect("the chains match");
    if let Some(SignatureDue { upto, head }) = shared.machine.poll_signature(Now(now + 500)) {
        let signature = shared.key.sign(&signing::message(shared.machine.agent(), upto, &head));
        let signature = frame::encode(&AgentToHub::SignResults(Signature { upto, head, signature }));
        shared.control.write_all(&signature).await.expect("write");
    }
}
