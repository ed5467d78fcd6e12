//! The scrubber: finds damage in stored data that nobody reads.
//!
//! A pass reads the log's archive, the blobs and `jobs.redb`, at a bounded rate. It only reports damage, as any other
//! reader does, and leaves the repair to the owner of the data. A pass can take longer than the node's uptime, so its
//! progress is saved, and a restart continues with the file that it interrupted.

use super::blobs::BlobDir;
use super::kv::{Kv, ScrubProgress};
use crate::blocking::{block_on, spawn_blocking};
use crate::handle::Hub;
use crate::telemetry::metrics::Metrics;
use serde::{Deserialize, Serialize};
use std::io::{self, Write};
use std::num::NonZeroU32;
use std::ops::ControlFlow;
use std::sync::Arc;
use std::time::Duration;
use tokio::runtime::Handle;
use tokio::time::{Instant, sleep};
use tokio_util::sync::CancellationToken;
use tracing::{debug, warn};

const DEFAULT_PERIOD_SECONDS: NonZeroU32 = NonZeroU32::new(24 * 3600).expect("nonzero");
const DEFAULT_BYTES_PER_SECOND: NonZeroU32 = NonZeroU32::new(8 << 20).expect("nonzero");
/// Opening a blob counts as reading this much, so that the rate also bounds the seeks for small files.
const OPEN_BYTES: u64 = 64 << 10;
/// The shortest time that the rate limiter sleeps. Shorter delays are accumulated first, because a timer oversleeps a
/// little each time.
const PAUSE_MIN: Duration = Duration::from_millis(100);
/// How often progress is saved, which bounds the work that is repeated after a crash.
const SAVE_INTERVAL: Duration = Duration::from_secs(10);

/// The `[scrub]` table of `node.toml`.
#[derive(Clone, Copy, PartialEq, Eq, Serialize, Deserialize, Debug)]
#[serde(default, deny_unknown_fields)]
pub struct ScrubConfig {
    /// The time from the start of one pass to the start of the next, unless a pass takes longer.
    pub period_seconds: NonZeroU32,
    pub bytes_per_second: NonZeroU32,
}

impl Default for ScrubConfig {
    fn default() -> ScrubConfig {
        ScrubConfig { period_seconds: DEFAULT_PERIOD_SECONDS, bytes_per_second: DEFAULT_BYTES_PER_SECOND }
    }
}

/// Checks this node's stored data for damage once in each configured period, until `stop` is cancelled. If `kv` has no
/// saved progress, the first pass starts at once.
pub async fn run(
    hub: Hub,
    dir: Arc<BlobDir>,
    kv: Option<Arc<Kv>>,
    config: ScrubConfig,
    metrics: Arc<Metrics>,
    stop: CancellationToken,
) {
    let period = Duration::from_secs(config.period_seconds.get().into());
    let clock = hub.clock().clone();
    let progress = kv.as_ref().and_then(|kv| kv.scrub_progress().ok()).unwrap_or_default();
    let throttle = Throttle { bytes_per_second: config.bytes_per_second, pause: Duration::ZERO, stop: stop.clone() };
    let mut scrubber = Scrubber { hub, dir, kv, metrics, throttle, progress, saved_at: Instant::now() };
    while !stop.is_cancelled() {
        if !scrubber.progress.is_running {
            // A start in the future comes from a wrong clock, and must not put off the next pass until then.
            let age = Duration::from_millis(clock.now().0.abs_diff(scrubber.progress.started_at.0));
            if stop.run_until_cancelled(sleep(period.saturating_sub(age))).await.is_none() {
                return;
            }
            scrubber.progress = ScrubProgress { started_at: clock.now(), is_running: true, ..ScrubProgress::default() };
        }
        let pass = spawn_blocking(move || {
            scrubber.progress.is_running = scrubber.continue_pass().is_break();
            scrubber.save();
            scrubber
        });
        let Ok(returned) = pass.await else { return };
        scrubber = returned;
    }
}

/// The state of the scrubber. Its methods block, and return `ControlFlow::Break` when the node is stopping.
struct Scrubber {
    hub: Hub,
    dir: Arc<BlobDir>,
    kv: Option<Arc<Kv>>,
    metrics: Arc<Metrics>,
    throttle: Throttle,
    progress: ScrubProgress,
    saved_at: Instant,
}

impl Scrubber {
    /// Reads what is left of the current pass. A file that cannot be read does not hold up the others.
    fn continue_pass(&mut self) -> ControlFlow<()> {
        while let Some((last_event, bytes)) = self.hub.log().scrub(self.progress.last_event) {
            self.progress.last_event = last_event;
            self.save_if_due();
            self.throttle.charge(bytes)?;
        }
        for first_byte in self.progress.last_blob.0[0]..=u8::MAX {
            self.scrub_blobs(first_byte)?;
        }
        self.throttle.check_stop()?;
        // An export reads every record, and marks the database as damaged if one is corrupt.
        if let Err(error) = self.hub.retired().export_stored(&mut self.throttle) {
            self.throttle.check_stop()?;
            warn!(%error, "failed to scrub the records of finished jobs (a routine check for damage)");
        }
        self.dir.note_scrub();
        debug!("finished a scrub");
        ControlFlow::Continue(())
    }

    /// Verifies the remaining blobs whose digests start with `first_byte`.
    fn scrub_blobs(&mut self, first_byte: u8) -> ControlFlow<()> {
        let listed = self.dir.starting_with(first_byte);
        let mut digests = listed.inspect_err(|error| warn!(%error, "failed to list blobs")).unwrap_or_default();
        digests.retain(|digest| *digest > self.progress.last_blob);
        digests.sort_unstable();
        for digest in digests {
            self.throttle.charge(OPEN_BYTES)?;
            match self.dir.scrub(&digest, &mut |bytes| self.throttle.charge(bytes)) {
                Ok(true) => {
                    self.metrics.blobs_verified.inc();
                }
                Ok(false) => self.throttle.check_stop()?,
                Err(error) => warn!(%digest, %error, "failed to scrub blob"),
            }
            self.progress.last_blob = digest;
            self.save_if_due();
        }
        ControlFlow::Continue(())
    }

    fn save_if_due(&mut self) {
        if self.saved_at.elapsed() >= SAVE_INTERVAL {
            self.save();
        }
    }

    fn save(&mut self) {
        self.saved_at = Instant::now();
        if let Some(kv) = &self.kv
            && let Err(error) = kv.save_scrub_progress(self.progress)
        {
            warn!(%error, "failed to save the scrubber's progress; continuing without the local database");
            self.kv = None;
        }
    }
}

/// Limits the rate at which a blocking thread reads. As a writer, it discards its input at that rate.
struct Throttle {
    bytes_per_second: NonZeroU32,
    /// The sleep time that has accumulated for the bytes read since the last sleep.
    pause: Duration,
    stop: CancellationToken,
}

impl Throttle {
    /// Accounts for reading `bytes`, and sleeps as needed to stay within the rate. Returns `Break` as soon as the node
    /// is stopping.
    fn charge(&mut self, bytes: u64) -> ControlFlow<()> {
        self.pause += Duration::from_secs(bytes) / self.bytes_per_second.get();
        if self.pause >= PAUSE_MIN {
            block_on(&Handle::current(), self.stop.run_until_cancelled(sleep(self.pause)));
            self.pause = Duration::ZERO;
        }
        self.check_stop()
    }

    fn check_stop(&self) -> ControlFlow<()> {
        if self.stop.is_cancelled() { ControlFlow::Break(()) } else { ControlFlow::Continue(()) }
    }
}

impl Write for Throttle {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        if self.charge(bytes.len() as u64).is_break() {
            return Err(io::Error::other("the node is stopping"));
        }
        Ok(bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}
