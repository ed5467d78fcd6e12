//! Operations on individual streams, which run concurrently with a session's other inputs.

use super::attachment::Attachment;
use super::packs::PackError;
use forge_api::text;
use forge_event::{Checks, Digest, FailureCode, LeaseId, Place};
use forge_network::{Connection, StreamReceiver, StreamSender};
use forge_projections::adapter::Fault;
use forge_protocol::frame::FrameError;
use forge_protocol::limits::{DETAIL_BYTES_MAX, FRAME_BYTES_MAX};
use forge_protocol::{AgentToHub, Assembler, Delivery};
use serde::de::DeserializeOwned;
use std::io;

/// Maximum size of the response on an attempt stream: `AlreadyRunning` followed by a result or a failure.
const RESPONSE_BYTES_MAX: usize = FRAME_BYTES_MAX + 64;

/// The outcome of a stream operation.
pub(super) enum StreamResult<C: Connection> {
    Opened {
        lease: LeaseId,
        send: C::Sender,
        recv: C::Receiver,
        frame: Vec<u8>,
    },
    /// The assignment was sent.
    Assigned {
        lease: LeaseId,
        send: C::Sender,
        recv: C::Receiver,
    },
    /// Everything the agent sent on the stream.
    Received {
        lease: LeaseId,
        bytes: Vec<u8>,
    },
    /// A validated result, or the error that prevented validation.
    Checked {
        lease: LeaseId,
        question: Digest,
        outcome: Result<(Vec<u8>, Checks), Fault>,
        attachment: Option<Attachment>,
    },
    /// A valid result, and where the small logs and files that came with it were stored, or why they could not be.
    Packed {
        delivery: Delivery,
        place: Result<Place, PackError>,
    },
    /// The agent reset the stream or exceeded the size limit.
    Broken {
        lease: LeaseId,
    },
    /// The checkpoint was recorded or rejected.
    CheckpointDone,
    /// The frame was sent, or the connection was lost, which the control stream will report.
    NothingToDo,
}

/// Opens a stream once flow control allows it.
pub(super) async fn open<C: Connection>(connection: C, lease: LeaseId, frame: Vec<u8>) -> StreamResult<C> {
    match connection.open_stream().await {
        Ok((send, recv)) => StreamResult::Opened { lease, send, recv, frame },
        Err(_) => StreamResult::NothingToDo,
    }
}

/// Writes the rest of a frame of which `sent_bytes` have already been sent. `recv` is set if the frame is an
/// assignment, to which the agent will respond.
pub(super) async fn write<C: Connection>(
    lease: LeaseId,
    mut send: C::Sender,
    recv: Option<C::Receiver>,
    frame: Vec<u8>,
    sent_bytes: usize,
) -> StreamResult<C> {
    match (send.write_all(&frame[sent_bytes..]).await, recv) {
        (Ok(()), Some(recv)) => StreamResult::Assigned { lease, send, recv },
        (Ok(()), None) => {
            send.finish();
            StreamResult::NothingToDo
        }
        (Err(_), Some(_)) => StreamResult::Broken { lease },
        (Err(_), None) => StreamResult::NothingToDo,
    }
}

/// Reads the agent's response.
pub(super) async fn read<C: Connection>(lease: LeaseId, mut recv: C::Receiver) -> StreamResult<C> {
    match read_to_end(&mut recv, RESPONSE_BYTES_MAX).await {
        Ok(bytes) => StreamResult::Received { lease, bytes },
        Err(error) if error.kind() == io::ErrorKind::NotConnected => StreamResult::NothingToDo,
        Err(_) => StreamResult::Broken { lease },
    }
}

/// Reads a stream to its end, failing if it exceeds `bytes_max`.
pub(super) async fn read_to_end(recv: &mut impl StreamReceiver, bytes_max: usize) -> io::Result<Vec<u8>> {
    let mut all = Vec::new();
    while let Some(bytes) = recv.read().await? {
        if all.len() + bytes.len() > bytes_max {
            return Err(io::ErrorKind::InvalidData.into());
        }
        all.extend_from_slice(&bytes);
    }
    Ok(all)
}

/// Decodes the result or failure sent on an attempt stream. Returns `None` if the agent sent neither.
///
/// # Errors
/// [`FrameError`] if the bytes are not valid agent frames.
pub(super) fn decode_response(bytes: &[u8]) -> Result<Option<AgentToHub>, FrameError> {
    let mut rest = bytes;
    loop {
        match forge_protocol::frame::decode(rest)? {
            // This notice may precede the outcome, so skip it.
            Some((AgentToHub::AlreadyRunning, length)) => rest = &rest[length..],
            Some((message, length)) if length == rest.len() => return Ok(Some(message)),
            Some(_) => return Err(FrameError::Malformed),
            None if rest.is_empty() => return Ok(None),
            None => return Err(FrameError::Truncated),
        }
    }
}

/// Sanitises an agent's failure report, returning a known code and a message without control characters.
pub(super) fn clean_failure(code: &str, detail: &str) -> (FailureCode, String) {
    let code = FailureCode::from_name(code).unwrap_or(FailureCode::AgentError);
    let log = text::clean(detail.trim(), DETAIL_BYTES_MAX);
    (code, if log.is_empty() { "(no reason given)".into() } else { log })
}

/// Returns the message for a failure detected by this node.
pub(super) fn explain_code(code: FailureCode) -> &'static str {
    match code {
        FailureCode::NotDispatchable => "the hub could not build the shard's assignment",
        FailureCode::StreamBroken => "the agent reset the stream or exceeded the size limit",
        FailureCode::NoAnswer => "the agent closed the stream without sending a result",
        FailureCode::TooLargeInline => "the result exceeds the 64 KiB limit for inline results",
        FailureCode::DigestMismatch => "the result does not match its digest",
        FailureCode::QuestionMismatch => {
            "the result's assignment digest does not match the assignment that the agent was given"
        }
        FailureCode::BlobUnreadable => "the hub could not read the blobs referenced by the result",
        _ => "the hub could not validate the result",
    }
}

/// Reads messages from the control stream. Cancel safe.
pub(super) struct ControlReader<R> {
    recv: R,
    assembler: Assembler,
}

/// Why the control stream ended.
#[derive(Debug)]
pub(super) enum ControlError {
    Frame(FrameError),
    Lost,
}

impl<R: StreamReceiver> ControlReader<R> {
    pub(super) fn new(recv: R) -> ControlReader<R> {
        ControlReader { recv, assembler: Assembler::new() }
    }

    /// Frees the buffer if it is empty.
    pub(super) fn release_memory(&mut self) {
        self.assembler.release_memory();
    }

    pub(super) async fn next<T: DeserializeOwned>(&mut self) -> Result<T, ControlError> {
        loop {
            if let Some(message) = self.assembler.next().map_err(ControlError::Frame)? {
                return Ok(message);
            }
            match self.recv.read().await {
                Ok(Some(bytes)) => self.assembler.push(&bytes),
                Ok(None) | Err(_) => return Err(ControlError::Lost),
            }
        }
    }
}
