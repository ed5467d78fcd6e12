//! Lets the large downloads of a job's tasks take turns, so that the first machines start early when the link is the limit.
//!
//! A *receiver* is one assignment to an agent, and the earliest are served first. Jobs do not wait for each other.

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

/// A download takes turns if its blob, and the range that it asks for, have these sizes.
const BLOB_BYTES_MIN: u64 = 8 << 20;
const RANGE_BYTES_MIN: u64 = 256 << 10;
const SAMPLE_INTERVAL: Duration = Duration::from_millis(250);
/// A download without a turn gets a few bytes this often, so that neither its agent nor a proxy gives up on it.
const TRICKLE_INTERVAL: Duration = Duration::from_secs(10);
const TRICKLE_BYTES: usize = 256;
/// A download is sent in pieces, whose size follows its rate, so that little is left in buffers when its turn ends.
const PIECE_BYTES_MIN: usize = 16 << 10;
const PIECE_BYTES_MAX: usize = 1 << 20;
const PIECE_TIME: Duration = Duration::from_millis(50);
/// A job's figures are kept for this long without a download, because an agent asks for one range after another.
const JOB_LINGER: Duration = Duration::from_secs(2);
/// The weight of each sample in a job's rate.
const RATE_WEIGHT: f64 = 0.2;

/// The large downloads of tasks on one node. Cheap to clone.
#[derive(Clone, Default)]
pub struct DownloadTurns(Arc<Mutex<State>>);

#[derive(Default)]
struct State {
    jobs: BTreeMap<JobId, JobDownloads>,
    /// Set while a task is taking samples, which it does for as long as there are `jobs`.
    width: Option<Width>,
}

#[derive(Default)]
struct JobDownloads {
    /// By the event that assigned their tasks.
    receivers: BTreeMap<EventIndex, Receiver>,
    sent_bytes: u64,
    sampled_bytes: u64,
    bytes_per_s: Option<f64>,
    idle_time: Duration,
}

#[derive(Default)]
struct Receiver {
    download_count: usize,
    has_turn: watch::Sender<bool>,
}

impl JobDownloads {
    fn assign_turns(&self, limit: usize) {
        for (position, receiver) in self.receivers.values().enumerate() {
            let has_turn = position < limit;
            receiver.has_turn.send_if_modified(|current| std::mem::replace(current, has_turn) != has_turn);
        }
    }

    /// Updates the rate, and returns the bytes that have been sent in the `time` since the last call.
    fn sample(&mut self, time: Duration) -> u64 {
        let bytes = self.sent_bytes - std::mem::replace(&mut self.sampled_bytes, self.sent_bytes);
        let rate = bytes as f64 / time.as_secs_f64();
        self.bytes_per_s = Some(self.bytes_per_s.map_or(rate, |earlier| earlier + RATE_WEIGHT * (rate - earlier)));
        self.idle_time = if self.receivers.is_empty() { self.idle_time + time } else { Duration::ZERO };
        bytes
    }

    fn describe(&self, limit: usize) -> Fetching {
        Fetching {
            agents: self.receivers.len() as u64,
            waiting_agents: self.receivers.len().saturating_sub(limit) as u64,
            bytes: self.sent_bytes,
            bytes_per_s: self.bytes_per_s.unwrap_or(0.0) as u64,
        }
    }
}

impl State {
    fn limit(&self) -> usize {
        self.width.as_ref().map_or(usize::MAX, Width::limit)
    }

    /// Adjusts the turns to what has been sent in the last `time`, and returns what each job is fetching.
    fn sample(&mut self, time: Duration) -> BTreeMap<JobId, Fetching> {
        let limit = self.limit();
        let mut sample = Sample { time, ..Sample::default() };
        for job in self.jobs.values_mut() {
            sample.sent_bytes += job.sample(time);
            sample.contender_count = sample.contender_count.max(job.receivers.len());
            sample.download_count += job.receivers.values().map(|receiver| receiver.download_count).sum::<usize>();
            let paused = job.receivers.values().skip(limit);
            sample.paused_download_count += paused.map(|receiver| receiver.download_count).sum::<usize>();
        }
        self.jobs.retain(|_, job| job.idle_time < JOB_LINGER);
        if self.jobs.is_empty() {
            self.width = None;
        } else if let Some(width) = &mut self.width {
            width.update(sample);
        }
        let limit = self.limit();
        self.jobs.values().for_each(|job| job.assign_turns(limit));
        self.jobs.iter().map(|(id, job)| (*id, job.describe(limit))).collect()
    }
}

impl DownloadTurns {
    /// Returns whether a task's download of `range_bytes` of a blob takes turns.
    pub fn applies(blob_bytes: u64, range_bytes: u64) -> bool {
        blob_bytes >= BLOB_BYTES_MIN && range_bytes >= RANGE_BYTES_MIN
    }

    /// Passes on the `chunks` of a download during the turns of the tasks that the event `assigned` has leased.
    pub fn pace(&self, hub: &Hub, job: JobId, assigned: EventIndex, caller: Option<Caller>, chunks: Parts) -> Parts {
        let mut state = self.state();
        if state.width.is_none() {
            state.width = Some(Width::default());
            tokio::spawn(self.clone().take_samples(hub.clone()));
        }
        let limit = state.limit();
        let downloads = state.jobs.entry(job).or_default();
        let receiver = downloads.receivers.entry(assigned).or_default();
        receiver.download_count += 1;
        let has_turn = receiver.has_turn.subscribe();
        downloads.assign_turns(limit);
        drop(state);
        let download = Download {
            turns: self.clone(),
            job,
            assigned,
            has_turn,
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

/// One response that takes turns.
struct Download {
    turns: DownloadTurns,
    job: JobId,
    assigned: EventIndex,
    has_turn: watch::Receiver<bool>,
    caller: Option<Caller>,
    chunks: Parts,
    /// What is left of the last chunk.
    rest: Bytes,
    piece_bytes: usize,
    /// When the last piece was handed to the HTTP server, and a channel that closes once that has sent it.
    unsent: Option<(Instant, oneshot::Receiver<()>)>,
}

impl Download {
    /// Waits until the last piece has been sent and it is this download's turn, and returns the next piece.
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
        let has_turn = timeout(TRICKLE_INTERVAL, self.has_turn.wait_for(|has_turn| *has_turn)).await.is_ok();
        let bytes = self.rest.len().min(if has_turn { self.piece_bytes } else { TRICKLE_BYTES });
        if let Some(job) = self.turns.state().jobs.get_mut(&self.job) {
            job.sent_bytes += bytes as u64;
        }
        let (on_drop, sent) = oneshot::channel();
        if has_turn {
            self.unsent = Some((Instant::now(), sent));
        }
        let piece = Bytes::from_owner(Piece { bytes: self.rest.split_to(bytes), _on_drop: on_drop });
        Ok(Some((piece, self)))
    }
}

impl Drop for Download {
    fn drop(&mut self) {
        let mut state = self.turns.state();
        let limit = state.limit();
        let job = state.jobs.get_mut(&self.job).expect("a job is kept while it has downloads");
        let receiver = job.receivers.get_mut(&self.assigned).expect("a receiver is kept while it has downloads");
        receiver.download_count -= 1;
        if receiver.download_count == 0 {
            job.receivers.remove(&self.assigned);
            job.assign_turns(limit);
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
