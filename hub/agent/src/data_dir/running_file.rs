//! The file that lists the running shards, so that an agent that restarts after a crash can report them.
//!
//! It only has to survive the process, not the machine, so it is never synced.

use forge_event::{JobId, LeaseId};
use std::fs::{self, File};
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};

/// The file's name in the data directory.
pub(crate) const NAME: &str = "running";
/// The size of one record in the file of running shards: a job ID, a shard number and an attempt number, in little
/// endian. Attempts count from 1, so a record of all zeros is free.
const RECORD_BYTES: usize = 8 + 4 + 2;

/// Maintains the file that lists the agent's running shards, so that they can be reported to the hub after a crash. I/O
/// errors are ignored, because they only make that report incomplete.
#[derive(Debug)]
pub(crate) struct RunningFile {
    path: PathBuf,
    /// Open while any shard runs, so that idle agents do not hold a file descriptor.
    file: Option<File>,
    records: Vec<Option<LeaseId>>,
    is_enabled: bool,
}

impl RunningFile {
    /// Returns the file in a data directory, and the shards that a previous process left in it, in ascending order.
    pub(crate) fn open(folder: &Path) -> (RunningFile, Vec<LeaseId>) {
        let path = folder.join(NAME);
        let bytes = fs::read(&path).unwrap_or_default();
        let mut crashed: Vec<LeaseId> = bytes.as_chunks().0.iter().filter_map(decode).collect();
        crashed.sort_unstable();
        crashed.dedup();
        crashed.truncate(forge_event::limits::CRASHED_SHARDS_MAX);
        (RunningFile { path, file: None, records: Vec::new(), is_enabled: true }, crashed)
    }

    /// Lists a shard as running, in the first free record.
    pub(crate) fn add(&mut self, lease: LeaseId) {
        if !self.is_enabled {
            return;
        }
        if self.file.is_none() {
            // Truncating makes ext4 flush the file when it is closed, so truncate it only the first time.
            self.file =
                File::options().write(true).create(true).truncate(self.records.is_empty()).open(&self.path).ok();
        }
        let index = self.records.iter().position(Option::is_none).unwrap_or_else(|| {
            self.records.push(None);
            self.records.len() - 1
        });
        self.write(index, Some(lease));
    }

    /// Frees a shard's record, and closes the file if no other shard is running.
    pub(crate) fn remove(&mut self, lease: LeaseId) {
        if let Some(index) = self.records.iter().position(|record| *record == Some(lease)) {
            self.write(index, None);
        }
        if self.records.iter().all(Option::is_none) {
            self.file = None;
        }
    }

    /// Deletes the previous process's list of running shards. Call this once they have been reported to the hub.
    pub(crate) fn forget_previous(&mut self) {
        if self.file.is_none() {
            let _ = fs::remove_file(&self.path);
        }
    }

    /// Stops listing shards. An agent that is shutting down may be killed without any shard being at fault.
    pub(crate) fn disable(&mut self) {
        self.is_enabled = false;
        self.records.clear();
        if self.file.take().is_some() {
            let _ = fs::remove_file(&self.path);
        }
    }

    /// Sets one record, in memory and in the file. `None` frees it.
    fn write(&mut self, index: usize, lease: Option<LeaseId>) {
        self.records[index] = lease;

        // A free record is all zeros. No lease has attempt 0.
        let LeaseId { job, shard, attempt } = lease.unwrap_or(LeaseId { job: JobId(0), shard: 0, attempt: 0 });
        let record = [&job.0.to_le_bytes()[..], &shard.to_le_bytes(), &attempt.to_le_bytes()].concat();
        if let Some(file) = &self.file {
            let _ = file.write_all_at(&record, (index * RECORD_BYTES) as u64);
        }
    }
}

/// Returns the lease in a record, or `None` if the record is unused.
fn decode(record: &[u8; RECORD_BYTES]) -> Option<LeaseId> {
    let (job, rest) = record.split_first_chunk()?;
    let (shard, attempt) = rest.split_first_chunk()?;
    let attempt = u16::from_le_bytes(*attempt.first_chunk()?);
    if attempt == 0 {
        return None;
    }
    Some(LeaseId { job: JobId(u64::from_le_bytes(*job)), shard: u32::from_le_bytes(*shard), attempt })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn next_process_finds_the_shards_that_were_running() {
        let folder = tempfile::tempdir().expect("create a temporary directory");
        let lease = |shard| LeaseId { job: JobId(7), shard, attempt: 2 };
        let (mut file, crashed) = RunningFile::open(folder.path());
        assert_eq!(crashed, []);
        [5, 6, 4].into_iter().for_each(|shard| file.add(lease(shard)));
        file.remove(lease(6));
        assert_eq!(RunningFile::open(folder.path()).1, [lease(4), lease(5)]);
        file.disable();
        file.add(lease(8));
        assert_eq!(RunningFile::open(folder.path()).1, [], "a draining agent reports nothing");
    }
}
