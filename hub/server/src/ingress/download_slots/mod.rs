//! Makes the large downloads of a job's tasks take turns. If the node's network link is the bottleneck, the first
//! machines then get their inputs and start early, instead of all machines finishing late together.
//!
//! A *receiver* is one assignment of tasks to an agent. It may download at full speed while it has a *slot*, and the
//! earliest assignments get the slots first. Jobs do not wait for each other.

mod width;

use super::middleware::Caller;
use crate::handle::Hub;
use crate::storage::blobs::Parts;
use bytes::Bytes;
use forge_api::job::Fetching;
use forge_event::{EventIndex, JobId};
use futures::{StreamExt, stream};
use std::collections::BTreeMap;
use std::io;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;
use tokio::sync::{oneshot, watch};
use tokio::time::{Instant, sleep, timeout};
use width::{Sample, Width};

/// A download has to take turns with its job's other downloads only if its blob has at least this size, and it asks for
/// at least `RANGE_BYTES_MIN`.
const BLOB_BYTES_MIN: u64 = 8 << 20;
const RANGE_BYTES_MIN: u64 = 256 << 10;
const SAMPLE_INTERVAL: Duration = Duration::from_millis(250);
/// A download that is waiting for its turn gets a few bytes this often, so that neither its agent nor a proxy gives up
/// on it.
const TRICKLE_INTERVAL: Duration = Duration::from_secs(10);
const TRICKLE_BYTES: usize = 256;
/// A download is sent in pieces of at least this size. Their size adapts to the download's speed, so that little is
/// left in buffers when its turn ends.
const PIECE_BYTES_MIN: usize = 16 << 10;
const PIECE_BYTES_MAX: usize = 1 << 20;
const PIECE_TIME: Duration = Duration::from_millis(50);
/// How long a job's download statistics are kept while it has no download. An agent asks for one range after another,
/// so short gaps are normal.
const JOB_LINGER: Duration = Duration::from_secs(2);
/// The weight of each new sample in the moving average of a job's download rate.
const RATE_WEIGHT: f64 = 0.2;

/// Decides which of the tasks' large downloads from this node may proceed, and which have to wait for their turn. Cheap
/// to clone.
#[derive(Clone, Default)]
pub struct DownloadSlots(Arc<Mutex<State>>);

#[derive(Default)]
struct State {
    jobs: BTreeMap<JobId, JobDownloads>,
}

#[derive(Default)]
struct JobDownloads {
    /// The assignments whose tasks are downloading, keyed by the index of the assigning event. The earliest are served
    /// first.
    receivers: BTreeMap<EventIndex, Receiver>,
    width: Width,
    sent_bytes: u64,
    sampled_bytes: u64,
    bytes_per_s: Option<f64>,
    idle_time: Duration,
}

#[derive(Default)]
struct Receiver {
    download_count: usize,
    has_slot: watch::Sender<bool>,
}

impl JobDownloads {
    fn assign_slots(&self) {
        for (position, receiver) in self.receivers.values().enumerate() {
            let has_slot = position < self.width.limit();
            receiver.has_slot.send_if_modified(|current| std::mem::replace(current, has_slot) != has_slot);
        }
    }

    /// Updates the job's download rate, and the number of assignments that may download at once, from what has been
    /// sent in the `time` since the last call.
    fn sample(&mut self, time: Duration) {
        let bytes = self.sent_bytes - std::mem::replace(&mut self.sampled_bytes, self.sent_bytes);
        let rate = bytes as f64 / time.as_secs_f64();
        self.bytes_per_s = Some(self.bytes_per_s.map_or(rate, |earlier| earlier + RATE_WEIGHT * (rate - earlier)));
        self.idle_time = if self.receivers.is_empty() { self.idle_time + time } else { Duration::ZERO };
        let download_counts = self.receivers.values().map(|receiver| receiver.download_count);
        self.width.update(Sample {
            time,
            sent_bytes: bytes,
            contender_count: self.receivers.len(),
            download_count: download_counts.clone().sum(),
            paused_download_count: download_counts.skip(self.width.limit()).sum(),
        });
        self.assign_slots();
    }

    fn describe(&self) -> Fetching {
        Fetching {
            agents: self.receivers.len() as u64,
            waiting_agents: self.receivers.len().saturating_sub(self.width.limit()) as u64,
            bytes: self.sent_bytes,
            bytes_per_s: self.bytes_per_s.unwrap_or(0.0) as u64,
        }
    }
}

impl State {
    /// Updates each job's download statistics for the `time` since the last call, forgets idle jobs, and returns the
    /// statistics of the others.
    fn sample(&mut self, time: Duration) -> BTreeMap<JobId, Fetching> {
        self.jobs.values_mut().for_each(|job| job.sample(time));
        self.jobs.retain(|_, job| job.idle_time < JOB_LINGER);
        self.jobs.iter().map(|(id, job)| (*id, job.describe())).collect()
    }
}

impl DownloadSlots {
    /// Returns whether a task's download of `range_bytes` of a blob is large enough that it has to take turns with the
    /// job's other downloads.
    pub fn applies(blob_bytes: u64, range_bytes: u64) -> bool {
        blob_bytes >= BLOB_BYTES_MIN && range_bytes >= RANGE_BYTES_MIN
    }

    /// Wraps the `chunks` of a download so that they flow at full speed only while it is this download's turn.
    /// `assigned` is the event that leased the downloading task, and earlier assignments go first.
    pub fn pace(&self, hub: &Hub, job: JobId, assigned: EventIndex, caller: Option<Caller>, chunks: Parts) -> Parts {
        let mut state = self.state();
        if state.jobs.is_empty() {
            tokio::spawn(self.clone().take_samples(hub.clone()));
        }
        let downloads = state.jobs.entry(job).or_default();
        let receiver = downloads.receivers.entry(assigned).or_default();
        receiver.download_count += 1;
        let has_slot = receiver.has_slot.subscribe();
        downloads.assign_slots();
        drop(state);
        let download = Download {
            slots: self.clone(),
            job,
            assigned,
            has_slot,
            caller,
            chunks,
            rest: Bytes::new(),
            piece_bytes: PIECE_BYTES_MIN,
            unsent: None,
        };
        stream::try_unfold(download, Download::next).boxed()
    }

    /// Samples the downloads, and publishes their progress, until there are none.
    async fn take_samples(self, hub: Hub) {
        loop {
            let started = Instant::now();
            sleep(SAMPLE_INTERVAL).await;
            let fetching = self.state().sample(started.elapsed());
            let is_over = fetching.is_empty();
            hub.progress().set_fetching(hub.node(), fetching);
            if is_over {
                return;
            }
        }
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// One large download response, which is sent at full speed only while it is its turn among the job's downloads.
struct Download {
    slots: DownloadSlots,
    job: JobId,
    assigned: EventIndex,
    has_slot: watch::Receiver<bool>,
    caller: Option<Caller>,
    chunks: Parts,
    /// What is left of the last chunk.
    rest: Bytes,
    piece_bytes: usize,
    /// When the last piece was handed to the HTTP server, and a channel that closes once the server has sent the piece.
    unsent: Option<(Instant, oneshot::Receiver<()>)>,
}

impl Download {
    /// Waits until the last piece has been sent and it is this download's turn, and returns the next piece. If the turn
    /// does not come within `TRICKLE_INTERVAL`, returns just a few bytes to keep the connection alive.
    async fn next(mut self) -> io::Result<Option<(Bytes, Download)>> {
        while self.rest.is_empty() {
            let Some(chunk) = self.chunks.next().await else { return Ok(None) };
            self.rest = chunk?;
        }
        if let Some((since, sent)) = self.unsent.take() {
            let _ = sent.await;
            let bytes = if since.elapsed() < PIECE_TIME {
                self.piece_bytes + self.piece_bytes / 4
            } else {
                self.piece_bytes / 2
            };
            self.piece_bytes = bytes.clamp(PIECE_BYTES_MIN, PIECE_BYTES_MAX);
        }
        if let Some(caller) = &self.caller {
            caller.limit_unsent(self.piece_bytes.next_power_of_two() as u32);
        }
        let has_slot = timeout(TRICKLE_INTERVAL, self.has_slot.wait_for(|has_slot| *has_slot)).await.is_ok();
        let bytes = self.rest.len().min(if has_slot { self.piece_bytes } else { TRICKLE_BYTES });
        if let Some(job) = self.slots.state().jobs.get_mut(&self.job) {
            job.sent_bytes += bytes as u64;
        }
        let (on_drop, sent) = oneshot::channel();
        if has_slot {
            self.unsent = Some((Instant::now(), sent));
        }
        let piece = Bytes::from_owner(Piece { bytes: self.rest.split_to(bytes), _on_drop: on_drop });
        Ok(Some((piece, self)))
    }
}

impl Drop for Download {
    fn drop(&mut self) {
        let mut state = self.slots.state();
        let job = state.jobs.get_mut(&self.job).expect("a job is kept while it has downloads");
        let receiver = job.receivers.get_mut(&self.assigned).expect("a receiver is kept while it has downloads");
        receiver.download_count -= 1;
        if receiver.download_count == 0 {
            job.receivers.remove(&self.assigned);
            job.assign_slots();
        }
    }
}

/// Part of a response. The HTTP server drops it once it has been sent.
struct Piece {
    bytes: Bytes,
    _on_drop: oneshot::Sender<()>,
}

impl AsRef<[u8]> for Piece {
    fn as_ref(&self) -> &[u8] {
        &self.bytes
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn stalled_receiver_holds_up_nobody_while_another_job_fills_the_link() {
        let mut state = State::default();
        for (job, receiver_count) in [(JobId(1), 10), (JobId(2), 1)] {
            let receiver = |index| (EventIndex(index), Receiver { download_count: 1, ..Receiver::default() });
            state.jobs.entry(job).or_default().receivers.extend((0..receiver_count).map(receiver));
        }
        for _ in 0..80 {
            // The first job's first receiver takes nothing, and the second job takes whatever is left of the link.
            let first_job_bytes = if state.jobs[&JobId(1)].width.limit() > 1 { 2_000_000 } else { 0 };
            for (job, bytes) in state.jobs.values_mut().zip([first_job_bytes, 3_000_000 - first_job_bytes]) {
                job.sent_bytes += bytes;
            }
            state.sample(SAMPLE_INTERVAL);
        }
        let sent_bytes = state.jobs[&JobId(1)].sent_bytes;
        assert!(sent_bytes > 70 * 2_000_000, "the first job got {sent_bytes} bytes");
    }
}
