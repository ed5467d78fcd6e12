//! An agent driven message by message from a test, so it can send sequences that a real agent never would.

use crate::until::within;
use forge_agent::host::Bare;
use forge_agent::{AgentConfig, Fleet, Identity, Registry, Stored};
use forge_event::{AgentId, Capabilities, CommandConsent, Digest, LeaseId, signing};
use forge_protocol::{ALPN_AGENT, AgentToHub, Assembler, Assign, Greeting, Hello, HubToAgent, Signature, frame};
use quinn::{Connection, RecvStream, SendStream};
use std::collections::BTreeMap;
use std::path::Path;
use std::sync::Mutex;

/// An agent session controlled by a test.
pub struct ManualAgent {
    connection: Connection,
    control: SendStream,
    agent: AgentId,
    key: Identity,
    /// The number of signed results and the head of their hash chain.
    chain: (u64, [u8; 32]),
    cluster: Digest,
    /// The digest of each assignment that the agent has received.
    questions: Mutex<BTreeMap<LeaseId, Digest>>,
    /// Kept open because the hub terminates the session when this stream closes.
    _control: RecvStream,
}

/// An assigned shard and its stream.
pub struct Attempt {
    pub assign: Assign,
    /// The digest of the assignment, which the agent signs together with its result.
    question: Digest,
    send: SendStream,
    recv: RecvStream,
    assembler: Assembler,
}

impl ManualAgent {
    /// Connects the agent enrolled in `dir` to the first node that it knows.
    ///
    /// # Panics
    /// If the hub rejects the session.
    pub async fn connect(dir: &Path, cpus: u32) -> ManualAgent {
        ManualAgent::connect_with(dir, cpus, CommandConsent::default(), Greeting::of_agent()).await
    }

    /// Like [`ManualAgent::connect`], with one CPU and the greeting of another release.
    pub async fn connect_as(dir: &Path, greeting: Greeting) -> ManualAgent {
        ManualAgent::connect_with(dir, 1, CommandConsent::default(), greeting).await
    }

    /// Like [`ManualAgent::connect`], with one CPU that takes the commands and Python 3.12 calls of `project`.
    pub async fn connect_for_commands(dir: &Path, project: &str) -> ManualAgent {
        let commands = CommandConsent { projects: vec![project.into()], ..Default::default() };
        ManualAgent::connect_with(dir, 1, commands, Greeting::of_agent()).await
    }

    async fn connect_with(dir: &Path, cpus: u32, commands: CommandConsent, greeting: Greeting) -> ManualAgent {
        let stored = Stored::load(dir).expect("an enrolled agent's data directory");
        let key = Identity::load(&dir.join("agent.key")).expect("the agent's key");
        let connection = Fleet::default().connect(&key, ALPN_AGENT, &stored.hubs[0]).await.expect("connect to the hub");
        let (mut send, mut recv) = connection.open_bi().await.expect("the control stream");
        let python = if commands.projects.is_empty() { None } else { Some("python-3.12".to_string()) };
        let hello = Hello {
            crashed: Vec::new(),
            incarnation: stored.incarnation,
            epoch: None,
            process: None,
            agent: stored.agent,
            cpus,
            capabilities: Capabilities { commands, ..forge_agent::capabilities::offer(&AgentConfig::new(dir), python) },
            position: stored.position,
            chain: stored.chain,
            held: Vec::new(),
            unacknowledged: Vec::new(),
        };
        send.write_all(&greeting.followed_by(&AgentToHub::Hello(hello))).await.expect("the session is up");
        let first = next(&mut recv, &mut Assembler::new()).await;
        assert!(matches!(first, HubToAgent::Welcome(_)), "{first:?}");
        let chain = (stored.position, stored.chain);
        ManualAgent {
            connection,
            control: send,
            agent: stored.agent,
            key,
            chain,
            cluster: stored.cluster,
            questions: Mutex::default(),
            _control: recv,
        }
    }

    /// Signs the hash chain up to and including an acknowledged result.
    pub async fn sign(&mut self, lease: LeaseId, digest: &Digest) {
        let (upto, before) = self.chain;
        let question = self.questions.lock().expect("no test has panicked")[&lease];
        self.chain = (upto + 1, signing::extend(&before, lease, digest, Some(question)));
        let (upto, head) = self.chain;
        let signature = self.key.sign(&signing::message(self.agent, upto, &head));
        let message = AgentToHub::SignResults(Signature { upto, head, signature });
        self.control.write_all(&frame::encode(&message)).await.expect("the session is up");
    }

    /// Says that the agent is leaving, and returns how the hub then ends the connection.
    pub async fn leave(mut self) -> quinn::ConnectionError {
        self.control.write_all(&frame::encode(&AgentToHub::Leaving)).await.expect("the session is up");
        self.connection.closed().await
    }

    /// Reports the progress of shards in permille. The hub ignores a report that follows another within a second.
    pub async fn report(&mut self, shards: &[(LeaseId, u16)]) {
        let message = AgentToHub::Report {
            load_permille: 1000,
            shards: shards.to_vec(),
            attempts: Vec::new(),
            samples: Vec::new(),
        };
        self.control.write_all(&frame::encode(&message)).await.expect("the session is up");
    }

    /// Waits for the next shard that the hub assigns.
    pub async fn attempt(&self) -> Attempt {
        let opened = within("the hub opens a stream", self.connection.accept_bi()).await;
        let (send, mut recv) = opened.expect("the session is up");
        let mut assembler = Assembler::new();
        let (assign, spec) = match next(&mut recv, &mut assembler).await {
            HubToAgent::Question { assign, spec } => (assign, spec),
            other => panic!("expected an assignment, got {other:?}"),
        };
        let question = assign.question(self.cluster, spec);
        self.questions.lock().expect("no test has panicked").insert(assign.lease, question);
        Attempt { assign, question, send, recv, assembler }
    }
}

impl Attempt {
    /// Computes the shard and returns the result's digest and the encoded message.
    pub fn result(&self) -> (Digest, Vec<u8>) {
        let Assign { kind, adapter_version, payload, .. } = &self.assign;
        let registry = Registry::standard();
        let executor = registry.find(kind, *adapter_version).expect("a built-in kind");
        let bytes = executor.run(payload, &mut Bare).expect("the shard succeeds");
        (Digest::of(&bytes), self.answer(bytes))
    }

    /// Returns the encoded message that delivers these bytes as the result.
    pub fn answer(&self, bytes: Vec<u8>) -> Vec<u8> {
        frame::encode(&AgentToHub::Answer { question: self.question, bytes, attachment: Vec::new() })
    }

    pub async fn write(&mut self, bytes: &[u8]) {
        within("the hub reads the stream", self.send.write_all(bytes)).await.expect("the stream is open");
    }

    /// Reports a failure and waits until it is recorded.
    pub async fn failed(mut self, code: &str, detail: &str) {
        self.write(&frame::encode(&AgentToHub::Failed {
            code: code.into(),
            detail: detail.into(),
            never_started: false,
        }))
        .await;
        assert_eq!(self.response().await, HubToAgent::FailureRecorded);
    }

    /// Closes the send side and returns the hub's response.
    pub async fn response(mut self) -> HubToAgent {
        self.send.finish().expect("the stream is open");
        next(&mut self.recv, &mut self.assembler).await
    }
}

async fn next(recv: &mut RecvStream, assembler: &mut Assembler) -> HubToAgent {
    loop {
        if let Some(message) = assembler.next().expect("a valid frame") {
            return message;
        }
        let chunk = within("the hub sends a message", recv.read_chunk(usize::MAX, true)).await;
        let chunk = chunk.expect("the session is up").expect("the stream is open");
        assembler.push(&chunk.bytes);
    }
}
