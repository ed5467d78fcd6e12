//! The archive task's main loop, which *seals* (writes and verifies) a new segment whenever enough batches have been
//! applied.

use super::format::SegmentWriter;
use super::read::History;
use super::segment::segment_name;
use super::{Archive, ArchiveTask, corrupt, io_error};
use crate::apply::AppliedPosition;
use crate::files::is_disk_full;
use crate::log::ReadError;
use forge_event::EventIndex;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::{Instant, timeout};

/// How often the task wakes up when nothing is being applied.
const RECHECK: Duration = Duration::from_secs(1);
/// Delay between attempts to repair damaged segments.
const REPAIR_INTERVAL: Duration = Duration::from_secs(10);
/// How many batches are written to a segment before the task yields to other tasks.
const BATCHES_PER_SLICE: usize = 64;

impl ArchiveTask {
    /// Runs until the log shuts down. A write error halts the node.
    pub(crate) async fn run(mut self) {
        let mut due = self.progress.due.subscribe();
        let mut repair_at = Instant::now();
        loop {
            due.mark_unchanged();
            let is_intact = self.archive.lost_handovers().is_empty() && self.archive.damaged().is_empty();
            if repair_at <= Instant::now() && !is_intact {
                self.repair().await;
                repair_at = Instant::now() + REPAIR_INTERVAL;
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
                    // A snapshot was installed in the meantime, or the partial segment is damaged.
                    Err(ReadError::Incomplete { .. } | ReadError::Damaged { .. }) => break,
                    // The disk is full. The batches stay in the Raft log until they can be archived.
                    Err(ReadError::Io { source, .. }) if is_disk_full(&source) => break,
                    Err(error) => {
                        self.archive.store.fail(&format!("cannot write a segment of the log's archive: {error}"))
                    }
                }
                return;
            }

            // Wait for the next segment to become due. The channel closes when the log shuts down.
            if let Ok(Err(_)) = timeout(RECHECK, due.changed()).await {
                return;
            }
        }
    }
}

impl Archive {
    /// Whether enough batches have been applied to complete a segment.
    fn due(&self, applied: &AppliedPosition) -> bool {
        applied.head.events / self.segment_events > self.sealed_end().head.events / self.segment_events
    }

    /// Writes and verifies the next segment. It ends with the batch that reaches the next multiple of `segment_events`,
    /// so segments are identical on all nodes.
    async fn seal(self: &Arc<Self>, applied: AppliedPosition) -> Result<(), ReadError> {
        let before = self.sealed_end().head;
        let name = segment_name(EventIndex(before.events + 1));
        let write_error = |error| io_error(&name, error);
        let cluster = self.cluster(applied)?;
        let mut writer = SegmentWriter::create(&self.files, name.clone(), cluster, before).map_err(write_error)?;
        let mut history = History::new(self.clone(), EventIndex(before.events + 1), applied);
        let mut batch_count = 0;
        let raft_index = loop {
            let (read, index) = history.next()?.ok_or_else(|| corrupt("the log (it ends unexpectedly)"))?;
            writer.push(&read).map_err(write_error)?;
            if read.head.events / self.segment_events > before.events / self.segment_events {
                break index.ok_or_else(|| corrupt("the partial segment (it crosses a segment boundary)"))?;
            }
            batch_count += 1;
            if batch_count % BATCHES_PER_SLICE == 0 {
                tokio::task::yield_now().await;
            }
        };

        let segment = writer.finish(&self.files, raft_index)?;
        segment.write_sidecar(&self.files).map_err(write_error)?;
        self.add(segment);
        if let Some(partial) = self.set_partial(None) {
            partial.discard(&self.files).map_err(|error| io_error(&partial.name, error))?;
        }
        Ok(())
    }
}
