//! Attempt streams. Each carries one assignment to the agent and its result back.

use super::Session;
use crate::dispatcher::attachment::Attachment;
use crate::dispatcher::packs::PackError;
use crate::dispatcher::streams::{self, StreamResult, decode_response};
use forge_event::limits::INLINE_BYTES_MAX;
use forge_event::{Digest, FailureCode, LeaseId, LostReason};
use forge_network::{Connection, StreamSender};
use forge_protocol::{AgentToHub, CancelReason, CloseCode, Delivery, HubToAgent, frame};
use forge_tasks::command::TaskResult;
use futures::future::FutureExt;
use std::time::Duration;
use tokio::time::Instant;

/// The send half of a running attempt's stream.
pub(super) struct Stream<C: Connection> {
    pub send: C::Sender,
    pub since: Instant,
}

impl<C: Connection> Session<'_, C> {
    /// Opens a stream for a lease and sends its assignment: at once if flow control allows, or else in the background.
    pub(super) fn open(&mut self, lease: LeaseId) {
        let Some((spec, assign)) = self.jobs.assign(self.dispatcher, self.agent, lease) else {
            tracing::error!(%lease, "failed to build the assignment to send to the agent; failing the attempt");
            self.fail(lease, FailureCode::NotDispatchable);
            return;
        };
        self.frame_buffer.clear();
        frame::append(&HubToAgent::Question { spec, assign }, &mut self.frame_buffer);
        match self.connection.open_stream().now_or_never() {
            Some(Ok((send, recv))) => self.assign(lease, send, recv),
            // The connection is lost, which the control stream will report.
            Some(Err(_)) => {}
            None => {
                self.push(streams::open(self.connection.clone(), lease, self.frame_buffer.clone()));
            }
        }
    }

    /// Sends the assignment in `frame_buffer`. What cannot be written at once is sent in the background.
    fn assign(&mut self, lease: LeaseId, mut send: C::Sender, recv: C::Receiver) {
        let since = Instant::now();
        match send.write(&self.frame_buffer).now_or_never() {
            Some(Ok(count)) if count == self.frame_buffer.len() => {
                self.streams.insert(lease, Stream { send, since });
                self.push(streams::read::<C>(lease, recv));
            }
            // The stream has failed. If the connection is lost, the control stream will report that.
            Some(Err(_)) => {}
            incomplete => {
                let sent_bytes = incomplete.map_or(0, |written| written.unwrap_or(0));
                self.push(streams::write::<C>(lease, send, Some(recv), self.frame_buffer.clone(), sent_bytes));
            }
        }
    }

    /// Sends the final frame on an attempt's stream.
    pub(super) fn finish(&mut self, lease: LeaseId, mut send: C::Sender, message: &HubToAgent) {
        self.frame_buffer.clear();
        frame::append(message, &mut self.frame_buffer);
        match send.write(&self.frame_buffer).now_or_never() {
            Some(Ok(count)) if count == self.frame_buffer.len() => send.finish(),
            // The stream has failed, so there is nobody left to tell.
            Some(Err(_)) => {}
            incomplete => {
                let sent_bytes = incomplete.map_or(0, |written| written.unwrap_or(0));
                self.push(streams::write::<C>(lease, send, None, self.frame_buffer.clone(), sent_bytes));
            }
        }
    }

    pub(super) fn end_stream(&mut self, lease: LeaseId, message: &HubToAgent) {
        if let Some(stream) = self.streams.remove(&lease) {
            self.finish(lease, stream.send, message);
        }
    }

    /// Runs a stream operation concurrently with the session's other inputs.
    pub(super) fn push(&mut self, task: impl Future<Output = StreamResult<C>> + Send + 'static) {
        if self.tasks.len() >= self.tasks_max {
            return self.protocol_error("too many streams left unaccepted or unfinished");
        }
        self.tasks.push(task.boxed());
    }

    /// Takes the next step after a background operation on a stream has finished.
    pub(super) fn handle_stream(&mut self, done: StreamResult<C>) {
        match done {
            StreamResult::Opened { lease, mut send, recv, frame } => {
                if self.machine.holds(lease) {
                    self.frame_buffer = frame;
                    self.assign(lease, send, recv);
                } else {
                    send.reset(CloseCode::Cancelled.number());
                }
            }
            StreamResult::Assigned { lease, send, recv } => {
                if self.machine.holds(lease) {
                    self.streams.insert(lease, Stream { send, since: Instant::now() });
                    self.push(streams::read::<C>(lease, recv));
                } else {
                    self.finish(lease, send, &HubToAgent::Cancel { reason: CancelReason::Ended });
                }
            }
            StreamResult::Received { lease, bytes } => self.handle_response(lease, &bytes),
            StreamResult::Checked { lease, question, outcome: Ok((bytes, checks)), attachment } => {
                let digest = Digest::of(&bytes);
                self.deliver(
                    Delivery { lease, digest, bytes, checks, place: None, question: Some(question) },
                    attachment,
                );
            }
            // Keep this fault's own text, which says how much memory the check needed, instead of a standard message.
            // The client needs it if the failure recurs and ends the job.
            StreamResult::Checked { lease, outcome: Err(fault), .. }
                if fault.code == FailureCode::HubMemoryExceeded =>
            {
                self.fail_with(lease, fault.code, fault.detail);
            }
            StreamResult::Checked { lease, outcome: Err(fault), .. } => self.fail(lease, fault.code),
            StreamResult::Packed { delivery, place: Ok(place) } => {
                self.machine.handle_result(Delivery { place: Some(place), ..delivery });
            }
            StreamResult::Packed { delivery, place: Err(PackError::JobEnded) } => {
                self.fail(delivery.lease, FailureCode::JobEnded);
            }
            // The agent keeps its leases and results, and brings them to another node.
            StreamResult::Packed { place: Err(PackError::Unavailable), .. } => {
                crate::dispatcher::listener::close(&self.connection, CloseCode::Unavailable);
                self.disconnected(LostReason::Disconnected);
            }
            StreamResult::CheckpointDone => self.checkpoint_pending = false,
            StreamResult::Broken { lease } => self.fail(lease, FailureCode::StreamBroken),
            StreamResult::NothingToDo => {}
        }
    }

    /// Handles what the agent has sent on an attempt's stream: a result, a failure or nothing.
    fn handle_response(&mut self, lease: LeaseId, bytes: &[u8]) {
        match decode_response(bytes) {
            Ok(Some(AgentToHub::Answer { question, bytes, attachment })) => {
                // The agent signs the assignment's digest with its result. Recording a result for a different
                // assignment would make the whole log fail its audit.
                let asked = self.hub.read(|world| world.question(lease, self.hub.adapters()));
                if asked.is_some_and(|asked| asked != question) {
                    return self.fail(lease, FailureCode::QuestionMismatch);
                }
                let attachment = if attachment.is_empty() { None } else { Some(Attachment::new(attachment)) };
                self.handle_result(lease, question, bytes, attachment);
            }
            Ok(Some(AgentToHub::Failed { code, detail, never_started })) => {
                let (code, log) = streams::clean_failure(&code, &detail);
                tracing::debug!(agent = %self.agent, %lease, %code, log, "agent reported a failed shard");
                self.machine.handle_failed(lease, code, never_started, log);
            }
            // The agent gave up or was told to cancel, so the shard can be reassigned.
            Ok(None) => self.fail(lease, FailureCode::NoAnswer),
            Ok(Some(_)) => self.protocol_error("unexpected message on an attempt stream"),
            Err(error) => self.protocol_error(&error.to_string()),
        }
    }

    /// Validates a result and passes it to the state machine. Checks that have to read blobs run in the background
    /// first.
    fn handle_result(&mut self, lease: LeaseId, question: Digest, bytes: Vec<u8>, attachment: Option<Attachment>) {
        if bytes.len() > INLINE_BYTES_MAX {
            return self.fail(lease, FailureCode::TooLargeInline);
        }
        let checks = match self.jobs.check(self.hub, lease, &bytes, attachment.as_ref()) {
            Ok(checks) => checks,
            Err(code) => return self.fail(lease, code),
        };

        // The checks are final if one has failed (a bit is set), or if the blobs can be checked at once. `None` means
        // that any blobs still have to be read.
        let final_checks = if checks.bits == 0 {
            self.jobs.check_task_blobs(self.hub, lease, &bytes, attachment.as_ref())
        } else {
            Some(checks)
        };
        let checks = final_checks.unwrap_or(checks);
        if final_checks.is_none()
            && let Some(blob_checks) = self.jobs.blob_checks(self.hub, lease, attachment.clone())
        {
            let checking = blob_checks.run_for(self.dispatcher.clone(), (self.agent, lease), bytes, checks);
            self.push(checking.map(move |outcome| StreamResult::Checked { lease, question, outcome, attachment }));
        } else {
            let digest = Digest::of(&bytes);
            self.deliver(Delivery { lease, digest, bytes, checks, place: None, question: Some(question) }, attachment);
        }
    }

    /// Passes a checked result to the session's state machine. If the result is valid, the small logs and files that
    /// came with it (`attachment`) are stored first.
    fn deliver(&mut self, delivery: Delivery, attachment: Option<Attachment>) {
        match attachment {
            Some(attachment) if delivery.checks.bits == 0 && self.machine.holds(delivery.lease) => {
                let duration_ms = TaskResult::decode(&delivery.bytes).map_or(0, |result| result.duration_ms);
                let duration = Duration::from_millis(duration_ms);
                let job = delivery.lease.job;
                let place =
                    self.dispatcher.packer.add(self.hub, job, attachment.contents, duration, &self.waiting_room);
                self.has_packed = true;
                self.push(place.map(|place| StreamResult::Packed { delivery, place }));
            }
            _ => {
                self.machine.handle_result(delivery);
            }
        }
    }

    /// Fails an attempt because of an error detected by this node.
    fn fail(&mut self, lease: LeaseId, code: FailureCode) {
        self.fail_with(lease, code, streams::explain_code(code).into());
    }

    fn fail_with(&mut self, lease: LeaseId, code: FailureCode, detail: String) {
        // Only the agent can know that a task has not started.
        let never_started = false;
        self.machine.handle_failed(lease, code, never_started, detail);
    }
}
