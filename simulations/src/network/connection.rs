//! A simulated agent connection with the same interface as a QUIC connection.

use super::{End, Pipe};
use crate::lock;
use crate::rng::SimRng;
use bytes::{BufMut, Bytes, BytesMut};
use forge_network::{ConnectionEnd, StreamReceiver, StreamSender};
use std::collections::BTreeMap;
use std::io;
use std::sync::{Arc, Mutex};
use std::time::Duration;
use tokio::sync::mpsc::{self, error::TrySendError};
use tokio::time::Instant;

/// Message type tags, sent as the first byte.
const DATA: u8 = 0;
const FINISH: u8 = 1;
const RESET: u8 = 2;
/// The fixed round-trip time estimate that both ends report.
const RTT: Duration = Duration::from_millis(4);

/// Probability that a faulty agent sends a message twice.
const REPEATED_PERMILLE: u32 = 30;

/// Maximum number of unread messages per stream, and of streams waiting to be accepted.
const UNREAD_MAX: usize = 4096;

/// Data of one stream; `None` if the other end reset it.
type Chunks = mpsc::Receiver<Option<Bytes>>;

/// One end of an agent's connection. It is closed when the last clone is dropped.
#[derive(Clone)]
pub struct Connection(Arc<Shared>);

struct Shared {
    agent: u64,
    out: Arc<Pipe>,
    back: Arc<Pipe>,
    streams: Arc<Mutex<Streams>>,
    accepted: tokio::sync::Mutex<mpsc::Receiver<(u64, Chunks)>>,
    repeats: Option<Arc<Mutex<SimRng>>>,
}

struct Streams {
    /// ID of the next stream that this end opens. One end uses even IDs, the other odd ones.
    next: u64,
    open: BTreeMap<u64, mpsc::Sender<Option<Bytes>>>,
    /// Streams that the other end opened; `None` once the connection has ended.
    incoming: Option<mpsc::Sender<(u64, Chunks)>>,
    end: Option<ConnectionEnd>,
}

impl Streams {
    fn deliver(&mut self, stream: u64, mut message: Bytes) {
        let kind = message.split_to(1)[0];
        let sender = self.open.entry(stream).or_insert_with(|| {
            // The first message opens the stream.
            let (sender, chunks) = mpsc::channel(UNREAD_MAX);
            if let Some(incoming) = &self.incoming {
                let _ = incoming.try_send((stream, chunks));
            }
            sender
        });
        let sent = match kind {
            DATA => sender.try_send(Some(message)),
            RESET => sender.try_send(None),
            _ => Ok(()),
        };
        // A closed receiver is fine; a full one is a bug.
        assert!(!matches!(sent, Err(TrySendError::Full(_))), "a stream has too many unread messages");
        if kind != DATA {
            self.open.remove(&stream);
        }
    }

    /// Terminates all streams and stores the reason for readers.
    fn end(&mut self, end: ConnectionEnd) {
        self.end.get_or_insert(end);
        self.open.clear();
        self.incoming = None;
    }
}

impl Connection {
    /// If `repeats` is set, some messages are sent twice to simulate a faulty agent.
    pub(super) fn new(
        agent: u64,
        (out, back): (Arc<Pipe>, Arc<Pipe>),
        first_stream: u64,
        repeats: Option<SimRng>,
    ) -> Connection {
        let (incoming, accepted) = mpsc::channel(UNREAD_MAX);
        let streams = Streams { next: first_stream, open: BTreeMap::new(), incoming: Some(incoming), end: None };
        let streams = Arc::new(Mutex::new(streams));
        tokio::spawn(receive(out.clone(), back.clone(), streams.clone()));
        let accepted = tokio::sync::Mutex::new(accepted);
        let repeats = repeats.map(|rng| Arc::new(Mutex::new(rng)));
        Connection(Arc::new(Shared { agent, out, back, streams, accepted, repeats }))
    }

    /// Returns the number of the agent that this connection belongs to.
    pub fn agent(&self) -> u64 {
        self.0.agent
    }

    fn stream(&self, stream: u64, chunks: Chunks) -> (Sender, Receiver) {
        let out = self.0.out.clone();
        let repeats = self.0.repeats.clone();
        let sender = Sender { stream, out, repeats, ended: false };
        (sender, Receiver { chunks, streams: self.0.streams.clone() })
    }
}

/// Routes incoming messages to their streams until the connection closes.
async fn receive(out: Arc<Pipe>, back: Arc<Pipe>, streams: Arc<Mutex<Streams>>) {
    let end = loop {
        match back.take().await {
            Ok((stream, message)) => lock(&streams).deliver(stream, message),
            Err(end) => break end,
        }
    };
    match end {
        End::Closed(code) => lock(&streams).end(ConnectionEnd::Closed(code.into(), String::new())),
        End::Broken => {
            lock(&streams).end(ConnectionEnd::Lost("connection lost".into()));
            // A connection breaks in both directions.
            out.end(End::Broken, Instant::now());
        }
    }
}

impl Drop for Shared {
    fn drop(&mut self) {
        self.out.close(0);
        self.back.end(End::Closed(0), Instant::now());
    }
}

impl forge_network::Connection for Connection {
    type Sender = Sender;
    type Receiver = Receiver;

    async fn open_stream(&self) -> io::Result<(Sender, Receiver)> {
        let (sender, chunks) = mpsc::channel(UNREAD_MAX);
        let stream = {
            let mut streams = lock(&self.0.streams);
            if streams.end.is_some() {
                return Err(io::ErrorKind::NotConnected.into());
            }
            let stream = streams.next;
            streams.next += 2;
            streams.open.insert(stream, sender);
            stream
        };
        Ok(self.stream(stream, chunks))
    }

    async fn accept_stream(&self) -> io::Result<(Sender, Receiver)> {
        let accepted = self.0.accepted.lock().await.recv().await;
        let (stream, chunks) = accepted.ok_or(io::ErrorKind::NotConnected)?;
        Ok(self.stream(stream, chunks))
    }

    fn close(&self, code: u32, _reason: &str) {
        self.0.out.close(code);
        lock(&self.0.streams).end(ConnectionEnd::Lost("closed locally".into()));
    }

    fn end(&self) -> Option<ConnectionEnd> {
        lock(&self.0.streams).end.clone()
    }

    fn rtt(&self) -> Duration {
        RTT + 2 * self.0.out.delay()
    }
}

pub struct Sender {
    stream: u64,
    out: Arc<Pipe>,
    repeats: Option<Arc<Mutex<SimRng>>>,
    ended: bool,
}

impl Sender {
    fn put(&self, kind: u8, bytes: &[u8]) -> io::Result<()> {
        let mut message = BytesMut::with_capacity(1 + bytes.len());
        message.put_u8(kind);
        message.put_slice(bytes);
        self.out.put(self.stream, message.freeze())
    }

    fn end(&mut self, kind: u8) {
        if !std::mem::replace(&mut self.ended, true) {
            // Fails only if the connection is already closed.
            let _ = self.put(kind, &[]);
        }
    }
}

impl StreamSender for Sender {
    async fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.put(DATA, bytes)?;
        if self.repeats.as_ref().is_some_and(|rng| lock(rng).chance(REPEATED_PERMILLE)) {
            self.out.count_fault("message sent twice by an agent");
            self.put(DATA, bytes)?;
        }
        Ok(bytes.len())
    }

    fn finish(&mut self) {
        self.end(FINISH);
    }

    fn reset(&mut self, _code: u32) {
        self.end(RESET);
    }
}

impl Drop for Sender {
    fn drop(&mut self) {
        self.end(FINISH);
    }
}

pub struct Receiver {
    chunks: Chunks,
    streams: Arc<Mutex<Streams>>,
}

impl StreamReceiver for Receiver {
    async fn read(&mut self) -> io::Result<Option<Bytes>> {
        match self.chunks.recv().await {
            Some(Some(bytes)) => Ok(Some(bytes)),
            Some(None) => Err(io::ErrorKind::ConnectionReset.into()),
            None if lock(&self.streams).end.is_some() => Err(io::ErrorKind::NotConnected.into()),
            None => Ok(None),
        }
    }
}
