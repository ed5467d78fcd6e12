//! An agent whose messages the test sends one by one, also in orders that a real agent never uses.

use crate::until::within;
use forge_agent::host::Bare;
use forge_agent::{Fleet, Identity, Registry, Stored};
use forge_event::{AgentId, Digest, LeaseId, signing};
use forge_protocol::{
    ALPN_AGENT, AgentToHub, Assembler, Assign, Hello, HubToAgent, PROTOCOL_VERSION, Signature, frame,
};
use quinn::{Connection, RecvStream, SendStream};
use std::path::Path;

/// A session of an agent that a test controls.
pub struct ManualAgent {
    connection: Connection,
    control: SendStream,
    agent: AgentId,
    key: Identity,
    /// Number of signed results, and the hash of their chain.
    chain: (u64, [u8; 32]),
    /// Kept open: the hub ends the session when this stream ends.
    _control: RecvStream,
}

/// An assigned shard and its stream.
pub struct Attempt {
    pub assign: Assign,
    send: SendStream,
    recv: RecvStream,
    assembler: Assembler,
}

impl ManualAgent {
    /// Connects the agent that was enrolled into `folder` to the first node that it knows.
    ///
    /// # Panics
    /// If the hub refuses the session.
    pub async fn connect(folder: &Path, slots: u32) -> ManualAgent {
        let stored = Stored::load(folder).expect("an enrolled agent's folder");
        let key = Identity::load(&folder.join("agent.key")).expect("the agent's key");
        let connection = Fleet::default().connect(&key, ALPN_AGENT, &stored.hubs[0]).await.expect("the hub answers");
        let (mut send, mut recv) = connection.open_bi().await.expect("the control stream");
        let hello = Hello {
            protocol: PROTOCOL_VERSION,
            agent: stored.agent,
            slots,
            capabilities: forge_agent::capabilities::detect("", None, &[]),
            position: stored.position,
            chain: stored.chain,
            held: Vec::new(),
            unacknowledged: Vec::new(),
        };
        send.write_all(&frame::encode(&AgentToHub::Hello(hello))).await.expect("the session is up");
        let first = next(&mut recv, &mut Assembler::new()).await;
        assert!(matches!(first, HubToAgent::Welcome(_)), "{first:?}");
        let chain = (stored.position, stored.chain);
        ManualAgent { connection, control: send, agent: stored.agent, key, chain, _control: recv }
    }

    /// Signs an acknowledged result, with all earlier ones.
    pub async fn seal(&mut self, lease: LeaseId, digest: &Digest) {
        let (upto, before) = self.chain;
        self.chain = (upto + 1, signing::extend(&before, lease, digest));
        let (upto, head) = self.chain;
        let signature = self.key.sign(&signing::message(self.agent, upto, &head));
        let seal = AgentToHub::SignResults(Signature { upto, head, signature });
        self.control.write_all(&frame::encode(&seal)).await.expect("the session is up");
    }

    /// Waits for the next shard that the hub assigns.
    pub async fn attempt(&self) -> Attempt {
        let opened = within("the hub opens a stream", self.connection.accept_bi()).await;
        let (send, mut recv) = opened.expect("the session is up");
        let mut assembler = Assembler::new();
        match next(&mut recv, &mut assembler).await {
            HubToAgent::Assign(assign) => Attempt { assign, send, recv, assembler },
            other => panic!("{other:?} instead of an assignment"),
        }
    }
}

impl Attempt {
    /// Computes the shard; gives the result's digest and the encoded message.
    pub fn result(&self) -> (Digest, Vec<u8>) {
        let Assign { kind, adapter_version, payload, .. } = &self.assign;
        let registry = Registry::standard();
        let executor = registry.find(kind, *adapter_version).expect("a built-in workload");
        let bytes = executor.run(payload, &mut Bare).expect("it computes");
        let digest = Digest::of(&bytes);
        (digest, frame::encode(&AgentToHub::Result { digest, bytes }))
    }

    pub async fn write(&mut self, bytes: &[u8]) {
        within("the hub takes bytes", self.send.write_all(bytes)).await.expect("the stream is open");
    }

    /// Reports a failure and waits until it is recorded.
    pub async fn failed(mut self, code: &str, detail: &str) {
        self.write(&frame::encode(&AgentToHub::Failed { code: code.into(), detail: detail.into() })).await;
        assert_eq!(self.answer().await, HubToAgent::FailureRecorded);
    }

    /// Closes the sending side and gives the hub's answer.
    pub async fn answer(mut self) -> HubToAgent {
        self.send.finish().expect("the stream is open");
        next(&mut self.recv, &mut self.assembler).await
    }
}

async fn next(recv: &mut RecvStream, assembler: &mut Assembler) -> HubToAgent {
    loop {
        if let Some(message) = assembler.next().expect("frames of the hub") {
            return message;
        }
        let chunk = within("the hub says something", recv.read_chunk(usize::MAX, true)).await;
        let chunk = chunk.expect("the session is up").expect("the stream goes on");
        assembler.push(&chunk.bytes);
    }
}
