//! Measures how long this node's disks take to write, so that one that hangs is noticed.
//!
//! A disk that hangs returns no error, and any thread that touches it hangs too. Each file system in the data directory
//! therefore gets a thread of its own, which writes and syncs one block per second and does nothing else. Other code
//! only reads from memory how long that test write, the *probe*, has been waiting. The log's own writes are timed in
//! the same way.
//!
//! [`cluster`](crate::cluster) decides what to do about a disk that hangs.

use forge_log::DiskTimer;
use serde::{Deserialize, Serialize};
use std::fs::File;
use std::io;
use std::os::unix::fs::{FileExt, MetadataExt};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;
use tokio_util::sync::CancellationToken;

/// A disk hangs, as opposed to being slow, if a write takes this long.
pub const HANG_TIME: Duration = Duration::from_secs(8);
/// Time from the start of one test write to a disk to the start of the next.
pub const PROBE_INTERVAL: Duration = Duration::from_secs(1);

/// A directory that may be on a disk of its own.
#[derive(Clone, Copy, PartialEq, Eq, Serialize, Deserialize, Debug)]
pub enum Directory {
    Data,
    Log,
    Blobs,
}

impl Directory {
    const ALL: [Directory; 3] = [Directory::Data, Directory::Log, Directory::Blobs];

    pub fn name(self) -> &'static str {
        match self {
            Directory::Data => "data",
            Directory::Log => "log",
            Directory::Blobs => "blobs",
        }
    }
}

/// How long a write to a directory takes at present.
#[derive(Clone, Copy, PartialEq, Eq, Serialize, Deserialize, Debug)]
pub struct DiskLatency {
    pub directory: Directory,
    pub time: Duration,
}

impl DiskLatency {
    /// Returns whether the disk hangs, as opposed to being slow.
    pub fn hangs(self) -> bool {
        self.time >= HANG_TIME
    }
}

/// Measures how long writes to each of a node's disks are taking. No method waits for a disk, except
/// [`Disks::start_probes`].
#[derive(Debug, Default)]
pub struct Disks {
    probes: [DiskTimer; Directory::ALL.len()],
    log_writes: Arc<DiskTimer>,
}

impl Disks {
    pub fn new(log_writes: Arc<DiskTimer>) -> Disks {
        Disks { probes: Default::default(), log_writes }
    }

    /// Returns the timer that measures the periodic test writes to a directory.
    pub fn probe(&self, directory: Directory) -> &DiskTimer {
        &self.probes[directory as usize]
    }

    /// Returns the latency of the slowest disk.
    ///
    /// The duration of a slow test write counts until a faster one has finished. Otherwise a disk that needs 10 s for
    /// every write would seem to recover after each of them.
    pub fn slowest(&self) -> DiskLatency {
        let mut slowest = DiskLatency { directory: Directory::Log, time: self.log_writes.pending() };
        for directory in Directory::ALL {
            let probe = self.probe(directory);
            let time = probe.pending().max(probe.last());
            if time > slowest.time {
                slowest = DiskLatency { directory, time };
            }
        }
        slowest
    }

    /// Starts one thread for each file system that these directories are on, which times a test write every second
    /// until `stop` is cancelled. If directories share a file system, its latency is reported for the first of them.
    ///
    /// # Errors
    /// If a thread cannot be started.
    pub fn start_probes(
        self: &Arc<Disks>,
        paths: [(Directory, PathBuf); 3],
        stop: &CancellationToken,
    ) -> io::Result<()> {
        let mut devices = Vec::new();
        for (directory, path) in paths {
            let device = path.metadata().map(|metadata| metadata.dev()).ok();
            if devices.contains(&device) {
                continue;
            }
            devices.push(device);
            let disks = self.clone();
            let stop = stop.clone();
            let run = move || probe_until(&stop, &path, disks.probe(directory));
            std::thread::Builder::new().name("forge-disk-probe".into()).spawn(run)?;
        }
        Ok(())
    }
}

fn probe_until(stop: &CancellationToken, path: &Path, timer: &DiskTimer) {
    // The file has no name, so neither backups nor a crash leave anything to clean up.
    let mut file: Option<File> = None;
    while !stop.is_cancelled() {
        let write = timer.start();
        // An error is not a hang. Whatever needs the disk gets the same error, and reports it.
        file = file.or_else(|| tempfile::tempfile_in(path).ok());
        file = file.filter(|file| file.write_all_at(&[0; 512], 0).and_then(|()| file.sync_data()).is_ok());
        drop(write);
        std::thread::sleep(PROBE_INTERVAL.saturating_sub(timer.last()));
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use tokio::time::advance;

    #[tokio::test(start_paused = true)]
    async fn disk_hangs_from_a_long_write_until_a_quick_one() {
        let disks = Disks::default();
        let write = disks.probe(Directory::Blobs).start();
        advance(Duration::from_secs(3)).await;
        assert!(!disks.slowest().hangs(), "it may merely be slow");
        advance(Duration::from_secs(7)).await;
        assert_eq!(disks.slowest(), DiskLatency { directory: Directory::Blobs, time: Duration::from_secs(10) });
        drop(write);

        let write = disks.probe(Directory::Blobs).start();
        assert!(disks.slowest().hangs(), "the next write may take as long");
        drop(write);
        assert!(!disks.slowest().hangs());
    }
}
