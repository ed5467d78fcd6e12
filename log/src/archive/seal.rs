//! Writes the next segment when enough turns are applied.

use super::read::History;
use super::segment::{SegmentWriter, segment_name};
use super::{Archive, ArchiveTask, corrupt, io_error};
use crate::apply::AppliedPosition;
use crate::files::is_disk_full;
use crate::log::ReadError;
use forge_event::EventIndex;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::{Instant, timeout};

/// The archive checks itself this often even when nothing is applied.
const RECHECK: Duration = Duration::from_secs(1);
/// Pause between attempts to repair damaged segments.
const REPAIR_AGAIN: Duration = Duration::from_secs(10);
/// Pause between two segments that are verified in the background. The first pass after a start is fast, because a crash
/// may have damaged files; later ones are slow.
const CHECK_FIRST: Duration = Duration::from_secs(1);
const CHECK_LATER: Duration = Duration::from_secs(60);
/// Turns that are written before other tasks may run.
const BATCHES_PER_SLICE: usize = 64;

impl ArchiveTask {
    /// Runs until the log is shut down. An error in writing a file stops the node.
    pub(crate) async fn run(mut self) {
        let mut due = self.progress.due.subscribe();
        let (mut repair_at, mut check_at, mut checked) = (Instant::now(), Instant::now() + CHECK_FIRST, 0);
        loop {
            due.mark_unchanged();
            if repair_at <= Instant::now() && !self.archive.damaged().is_empty() {
                self.repair().await;
                repair_at = Instant::now() + REPAIR_AGAIN;
            }
            if self.archive.is_incomplete() {
                self.pull().await;
            }
            let applied = *self.progress.applied.borrow();
            while !self.archive.is_incomplete()
                && self.archive.due(&applied)
                && !self.archive.store.space().is_degraded()
            {
                match self.archive.seal(applied).await {
                    Ok(()) => continue,
                    // A snapshot was installed meanwhile, or the partial segment is damaged.
                    Err(ReadError::Incomplete { .. } | ReadError::Damaged { .. }) => break,
                    // The disk is full. The Raft log keeps the turns until they are archived.
                    Err(ReadError::Io { source, .. }) if is_disk_full(&source) => break,
                    Err(error) => self.archive.store.fail(&format!("cannot seal a segment: {error}")),
                }
                return;
            }
            match timeout(RECHECK, due.changed()).await {
                Ok(Ok(())) => {}
                Ok(Err(_)) => return,
                Err(_) if check_at <= Instant::now() => {
                    self.archive.check(checked);
                    checked += 1;
                    let is_first = checked < self.archive.held().segments.len();
                    check_at = Instant::now() + if is_first { CHECK_FIRST } else { CHECK_LATER };
                }
                Err(_) => {}
            }
        }
    }
}

impl Archive {
    /// Whether enough turns are applied to complete a segment.
    fn due(&self, applied: &AppliedPosition) -> bool {
        applied.head.events / self.segment_events > self.sealed_end().head.events / self.segment_events
    }

    /// Writes the next segment. It ends with the turn that reaches the next multiple of `segment_events`, so that segments
    /// are equal on all nodes.
    async fn seal(self: &Arc<Self>, applied: AppliedPosition) -> Result<(), ReadError> {
        let before = self.sealed_end().head;
        let name = segment_name(EventIndex(before.events + 1));
        let write_error = |error| io_error(&name, error);
        let cluster = self.cluster(applied)?;
        let mut writer = SegmentWriter::create(&self.files, name.clone(), cluster, before).map_err(write_error)?;
        let mut history = History::new(self.clone(), EventIndex(before.events + 1), applied);
        let mut batches = 0;
        let raft_index = loop {
            let (read, index) = history.next()?.ok_or_else(|| corrupt("the log before its end"))?;
            writer.push(&read).map_err(write_error)?;
            if read.head.events / self.segment_events > before.events / self.segment_events {
                break index.ok_or_else(|| corrupt("the partial segment: it reaches the end of a segment"))?;
            }
            batches += 1;
            if batches % BATCHES_PER_SLICE == 0 {
                tokio::task::yield_now().await;
            }
        };
        let segment = writer.finish(&self.files, raft_index)?;
        segment.write_note(&self.files).map_err(write_error)?;
        self.add(segment);
        if let Some(partial) = self.set_partial(None) {
            partial.discard(&self.files).map_err(|error| io_error(&partial.name, error))?;
        }
        Ok(())
    }
}
