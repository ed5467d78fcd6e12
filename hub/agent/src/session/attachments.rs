//! Limits how many bytes of attachments (the small logs and files that are sent with a task's result) are in flight, so
//! that they cannot crowd out the session's other messages.
//!
//! The hub may be slow to store one project's attachments. To keep that project from holding up the others, a project
//! that has no attachment in flight may always send one.

use forge_event::{AttemptStatus, DurationMs, LeaseId, Phase, ProjectId};
use forge_protocol::AttemptOutcome;
use forge_protocol::limits::ATTACHMENTS_IN_FLIGHT_BYTES;
use forge_tasks::command::TaskResult;
use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;
use tokio::time::Instant;

/// The hub is told that a task has ended if its result has not been acknowledged after this long.
const REPORTED_AGE_MIN: Duration = Duration::from_secs(2);

/// The results with attachments (a task's small logs and files) that the hub has not acknowledged in this session,
/// whether they have been sent or are still queued. `S` is the sending half of an attempt's stream.
pub(super) struct Attachments<S> {
    /// The project of each task that the hub has assigned in this session, and has not yet acknowledged or cancelled.
    projects: BTreeMap<LeaseId, ProjectId>,
    /// The number of each project's attachments in flight, if it has any.
    in_flight_counts: BTreeMap<ProjectId, usize>,
    unanswered: BTreeMap<LeaseId, Unanswered>,
    unsent: VecDeque<(LeaseId, S)>,
    in_flight_bytes: usize,
    answered_bytes: u64,
}

struct Unanswered {
    project: ProjectId,
    bytes: usize,
    since: Instant,
    is_sent: bool,
}

impl<S> Attachments<S> {
    pub fn new() -> Attachments<S> {
        let (projects, in_flight_counts, unanswered, unsent) = Default::default();
        Attachments { projects, in_flight_counts, unanswered, unsent, in_flight_bytes: 0, answered_bytes: 0 }
    }

    /// Notes the project of a task, whose result may have an attachment.
    pub fn expect(&mut self, lease: LeaseId, project: ProjectId) {
        self.projects.insert(lease, project);
    }

    /// Queues a result with an attachment of `bytes`.
    pub fn push(&mut self, lease: LeaseId, bytes: usize, stream: S) {
        let project = self.projects.get(&lease).copied().unwrap_or_default();
        self.forget_attachment(lease);
        self.unanswered.insert(lease, Unanswered { project, bytes, since: Instant::now(), is_sent: false });
        self.unsent.push_back((lease, stream));
    }

    /// Returns the next result that may be sent now.
    pub fn pop(&mut self) -> Option<(LeaseId, S)> {
        let has_room = self.in_flight_bytes < ATTACHMENTS_IN_FLIGHT_BYTES;
        let may_send = |lease| has_room || !self.in_flight_counts.contains_key(&self.unanswered[lease].project);
        let position = self.unsent.iter().position(|(lease, _)| may_send(lease))?;
        let (lease, stream) = self.unsent.remove(position)?;
        let attachment = self.unanswered.get_mut(&lease).expect("an unsent attachment has no answer");
        attachment.is_sent = true;
        self.in_flight_bytes += attachment.bytes;
        *self.in_flight_counts.entry(attachment.project).or_default() += 1;
        Some((lease, stream))
    }

    /// Forgets an attempt that the hub has acknowledged or cancelled.
    pub fn remove(&mut self, lease: LeaseId) {
        self.projects.remove(&lease);
        self.forget_attachment(lease);
    }

    fn forget_attachment(&mut self, lease: LeaseId) {
        let Some(attachment) = self.unanswered.remove(&lease) else { return };
        if attachment.is_sent {
            self.in_flight_bytes -= attachment.bytes;
            self.answered_bytes += attachment.bytes as u64;
            self.in_flight_counts.entry(attachment.project).and_modify(|count| *count -= 1);
            self.in_flight_counts.retain(|_, count| *count > 0);
        } else {
            self.unsent.retain(|(unsent, _)| *unsent != lease);
        }
    }

    /// Returns the status `Delivering` for a task that has ended, but whose result and attachment the hub has not
    /// acknowledged within `REPORTED_AGE_MIN`. Without this status, the hub would keep billing the task as running.
    /// Returns `None` for any other task.
    pub fn status(&self, lease: LeaseId, outcome: &AttemptOutcome) -> Option<AttemptStatus> {
        let AttemptOutcome::Result { bytes, .. } = outcome else { return None };
        if self.unanswered.get(&lease)?.since.elapsed() < REPORTED_AGE_MIN {
            return None;
        }
        let ran = DurationMs(TaskResult::decode(bytes)?.duration_ms);
        let transferred_bytes = self.answered_bytes;
        Some(AttemptStatus { lease, phase: Phase::Delivering, ran, batch_size: None, transferred_bytes })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use forge_event::JobId;

    #[test]
    fn each_answer_makes_room_for_another_attachment() {
        let lease = |shard| LeaseId { job: JobId(1), shard, attempt: 1 };
        let mut attachments = Attachments::new();
        for shard in 0..5 {
            attachments.push(lease(shard), ATTACHMENTS_IN_FLIGHT_BYTES / 2, shard);
        }
        let send = |attachments: &mut Attachments<u32>| {
            Vec::from_iter(std::iter::from_fn(|| attachments.pop()).map(|(_, shard)| shard))
        };
        assert_eq!(send(&mut attachments), [0, 1]);
        attachments.remove(lease(2));
        assert_eq!(send(&mut attachments), [0; 0], "a cancelled one that was never sent frees nothing");
        attachments.remove(lease(1));
        assert_eq!(send(&mut attachments), [3]);
    }

    #[test]
    fn unanswered_attachments_of_one_project_do_not_hold_up_another() {
        let mut attachments = Attachments::new();
        for (shard, project) in [(0, 1), (1, 1), (2, 2), (3, 2)] {
            let lease = LeaseId { job: JobId(project), shard, attempt: 1 };
            attachments.expect(lease, ProjectId(project));
            attachments.push(lease, ATTACHMENTS_IN_FLIGHT_BYTES, shard);
        }
        assert_eq!(Vec::from_iter(std::iter::from_fn(|| attachments.pop()).map(|(_, shard)| shard)), [0, 2]);
    }
}
