//! Per-stream reads and writes, which the session polls concurrently with its other events.

use super::Phase;
use super::end::End;
use forge_event::{Digest, LeaseId};
use forge_network::{Connection, StreamReceiver, StreamSender};
use forge_protocol::log::LogRequest;
use forge_protocol::message::{Assign, WorkerGroup};
use forge_protocol::{AgentToHub, Assembler, FrameError, HubToAgent, frame};

/// What becomes of an attempt's stream once some bytes have been written to it.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum AfterWrite {
    Finish,
    /// The attempt's outcome will follow.
    KeepOpen,
}

/// The outcome of an operation on a stream.
pub(crate) enum StreamResult<C: Connection> {
    Assign {
        send: C::Sender,
        reader: MessageReader<C::Receiver>,
        spec: Digest,
        assign: Assign,
    },
    ReadLog {
        send: C::Sender,
        request: LogRequest,
    },
    RetireWorkers {
        send: C::Sender,
        group: WorkerGroup,
    },
    Reply {
        lease: LeaseId,
        reply: HubToAgent,
    },
    /// `AlreadyRunning` was sent, and the stream is waiting for the outcome.
    Written {
        lease: LeaseId,
        send: C::Sender,
    },
    /// The stream was finished or reset, or the connection was lost.
    Ended {
        lease: Option<LeaseId>,
    },
    Protocol(String),
}

/// Reads the first message of a stream that the hub has opened.
pub(crate) async fn read_first<C: Connection>(send: C::Sender, recv: C::Receiver) -> StreamResult<C> {
    let mut reader = MessageReader::new(recv);
    match reader.next().await {
        Ok(Some(HubToAgent::Question { spec, assign })) => StreamResult::Assign { send, reader, spec, assign },
        Ok(Some(HubToAgent::ReadLog(request))) => StreamResult::ReadLog { send, request },
        Ok(Some(HubToAgent::RetireWorkers(group))) => StreamResult::RetireWorkers { send, group },
        Ok(Some(other)) => StreamResult::Protocol(format!(
            "expected an assignment or a request as the first message of a stream, got {other:?}"
        )),
        Ok(None) => StreamResult::Ended { lease: None },
        Err(error) => StreamResult::Protocol(error.to_string()),
    }
}

/// Reads the hub's final message for an attempt.
pub(crate) async fn read_reply<C: Connection>(
    lease: LeaseId,
    mut reader: MessageReader<C::Receiver>,
) -> StreamResult<C> {
    match reader.next().await {
        Ok(Some(reply)) => StreamResult::Reply { lease, reply },
        Ok(None) => StreamResult::Ended { lease: Some(lease) },
        Err(error) => StreamResult::Protocol(error.to_string()),
    }
}

/// Writes `bytes[from..]`, then finishes the stream or keeps it open, as `after` says.
///
/// No timeout is needed: the hub has a deadline for each stream, at which it closes it.
pub(crate) async fn write<C: Connection>(
    lease: LeaseId,
    mut send: C::Sender,
    bytes: Vec<u8>,
    from: usize,
    after: AfterWrite,
) -> StreamResult<C> {
    match send.write_all(&bytes[from..]).await {
        Ok(()) if after == AfterWrite::KeepOpen => return StreamResult::Written { lease, send },
        Ok(()) => send.finish(),
        // If the hub stopped the stream, the reading half reports it.
        Err(_) => {}
    }
    StreamResult::Ended { lease: None }
}

/// Waits until the workers that the hub asked to end have `exited`, and then confirms that to the hub.
pub(crate) async fn confirm_retirement<C: Connection>(
    mut send: C::Sender,
    exited: impl Future<Output = ()>,
) -> StreamResult<C> {
    exited.await;
    if send.write_all(&frame::encode(&AgentToHub::WorkersRetired)).await.is_ok() {
        send.finish();
    }
    StreamResult::Ended { lease: None }
}

/// Reads messages from a stream.
pub(crate) struct MessageReader<R> {
    recv: R,
    assembler: Assembler,
}

impl<R: StreamReceiver> MessageReader<R> {
    pub(crate) fn new(recv: R) -> MessageReader<R> {
        MessageReader { recv, assembler: Assembler::new() }
    }

    /// Returns the next message, or `None` if the stream was finished or reset or the connection was lost. Cancel safe.
    pub(crate) async fn next(&mut self) -> Result<Option<HubToAgent>, FrameError> {
        loop {
            if let Some(message) = self.assembler.next()? {
                return Ok(Some(message));
            }
            match self.recv.read().await {
                Ok(Some(bytes)) => self.assembler.push(&bytes),
                Ok(None) => return self.assembler.finish().map(|()| None),
                Err(_) => return Ok(None),
            }
        }
    }

    /// Like [`MessageReader::next`], but for the control stream, whose closure ends the session.
    pub(crate) async fn next_control(&mut self, connection: &impl Connection, phase: Phase) -> Result<HubToAgent, End> {
        match self.next().await {
            Ok(Some(message)) => Ok(message),
            Ok(None) => Err(End::of(connection, phase)),
            Err(error) => Err(End::Protocol(error.to_string())),
        }
    }
}
