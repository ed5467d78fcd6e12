//! Uploads the logs, files and values of finished tasks, and adds their slices to the results. Everything here blocks.

use crate::attempt::{Attempt, Contents, Log, Logs, OutputFile, Stream};
use crate::blobs::{ShardBlobs, UNREACHABLE, Upload};
use crate::machine::disk::split;
use forge_adapters::command::{self, Output, Slice, TaskResult, TaskValue};
use forge_event::limits::GRACE_MS_MAX;
use forge_event::{Digest, LeaseId};
use forge_kernels::host::Stop;
use forge_projections::adapter::Fault;
use std::collections::BTreeSet;
use std::ops::Range;
use std::os::unix::fs::FileExt;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::Instant;

/// A task whose logs and files exceed this does not share a pack. It bounds the memory that a waiting result takes.
pub(super) const SHARED_BYTES_MAX: u64 = 256 << 10;
/// An output file or a value of at least this size is a blob of its own.
const LARGE_BYTES_MIN: u64 = 1 << 20;
/// The name of a value in error messages.
const VALUE: &str = "the task's value";

/// A task whose program has ended, with what it has left to upload.
#[derive(Debug)]
pub(crate) struct Finished {
    lease: LeaseId,
    started: Instant,
    result: TaskResult,
    logs: Logs,
    /// The output files, followed by the value if it is not inline. The two are stored alike.
    files: Vec<OutputFile>,
    blobs: ShardBlobs,
}

/// A task's part of a pack.
#[derive(Debug)]
pub(crate) struct Member {
    pub lease: LeaseId,
    pub(super) started: Instant,
    pub(super) bytes: Vec<u8>,
    /// Its slices are relative to `bytes`.
    result: TaskResult,
    blobs: ShardBlobs,
}

impl Finished {
    /// Takes over from an executor that has returned `result`. Returns `None` if that is complete as it is.
    ///
    /// # Errors
    /// If the executor left something to upload although its shard is not a task.
    pub fn of(attempt: &Attempt, result: &[u8], started: Instant) -> Result<Option<Finished>, Fault> {
        let Some(logs) = attempt.logs().cloned() else { return Ok(None) };
        let (outputs, value) = (attempt.take_outputs(), attempt.take_value());
        if outputs.is_empty() && value.is_none() && streams(&logs).iter().all(|log| log.written() == 0) {
            return Ok(None);
        }
        let task = TaskResult::decode(result).zip(attempt.blobs().cloned());
        let (mut result, blobs) =
            task.ok_or_else(|| Fault::new("not-a-task", "only a task can have logs and files"))?;
        blobs.close();
        let output = |file: &OutputFile| Output {
            path: file.path.clone(),
            contents: Slice::default(),
            executable: file.executable,
        };
        result.outputs = outputs.iter().map(output).collect();
        let mut files = outputs;
        if let Some(contents) = value {
            result.value = Some(TaskValue::Stored(Slice::default()));
            files.push(OutputFile { path: VALUE.into(), executable: false, contents });
        }
        Ok(Some(Finished { lease: attempt.lease(), started, result, logs, files, blobs }))
    }

    /// Returns whether the task is small enough to share a pack.
    pub fn is_small(&self) -> bool {
        let logs = streams(&self.logs).map(kept_bytes).into_iter();
        logs.chain(self.files.iter().map(|file| file.contents.bytes())).sum::<u64>() <= SHARED_BYTES_MAX
    }

    /// Reads the logs and files of a [small](Finished::is_small) task into memory.
    ///
    /// # Errors
    /// `scratch-unreadable`.
    pub fn into_member(mut self) -> Result<Member, Fault> {
        self.lay_out();
        let bytes = self.packed_parts().collect::<Result<Vec<_>, _>>()?.concat();
        Ok(Member { lease: self.lease, started: self.started, bytes, result: self.result, blobs: self.blobs })
    }

    /// Uploads each large file, and a pack of everything else. Returns the encoded result.
    ///
    /// # Errors
    /// If a file cannot be read or uploaded.
    pub fn upload_alone(mut self) -> Result<Vec<u8>, Fault> {
        let give_up_at = give_up_time(self.started);
        let mut uploaded = BTreeSet::new();
        if self.lay_out() > 0 {
            let (digest, pack) = self.blobs.spool(self.packed_parts())?;
            persist(&self.blobs, &digest, &pack, give_up_at)?;
            place(&mut self.result, digest, 0);
            uploaded.insert(digest);
        }
        for (slice, OutputFile { path, contents, .. }) in file_slices(&mut self.result).zip(self.files) {
            if !is_large(&contents) {
                continue;
            }
            let mut hasher = blake3::Hasher::new();
            for part in parts(&path, &contents) {
                self.blobs.check_cancelled()?;
                hasher.update(&part?);
            }
            let digest = Digest(hasher.finalize().into());
            let (digest, upload) = match contents {
                // The slices of a result must not overlap, so a trailer gives a duplicate a blob of its own.
                _ if !uploaded.insert(digest) => {
                    let trailer = rand::random::<u128>().to_le_bytes().to_vec();
                    self.blobs.spool(parts(&path, &contents).chain([Ok(trailer)]))?
                }
                Contents::Bytes(bytes) => (digest, Upload::Memory(bytes.into())),
                Contents::File { file, bytes } => (digest, Upload::File { file: Arc::new(file), bytes }),
            };
            persist(&self.blobs, &digest, &upload, give_up_at)?;
            slice.digest = digest;
        }
        Ok(self.result.encode())
    }

    /// Lists the logs and files in the result, still without digests. Returns the size of the packed parts.
    fn lay_out(&mut self) -> u64 {
        let mut end = 0;
        let mut next = |bytes| {
            end += bytes;
            Slice { offset: end - bytes, bytes, ..Slice::default() }
        };
        [self.result.stdout, self.result.stderr] = streams(&self.logs).map(|log| {
            let (kept, omitted) = (next(kept_bytes(log)), log.omitted());
            let omitted_bytes = omitted.end - omitted.start;
            (log.written() > 0).then_some(command::Log { kept, omitted_at: omitted.start, omitted_bytes })
        });
        for (slice, OutputFile { contents, .. }) in file_slices(&mut self.result).zip(&self.files) {
            let bytes = contents.bytes();
            *slice = if is_large(contents) { Slice { bytes, ..Slice::default() } } else { next(bytes) };
        }
        end
    }

    /// Returns the logs, and the files that are not large.
    fn packed_parts(&self) -> impl Iterator<Item = Result<Vec<u8>, Fault>> {
        let small = self.files.iter().filter(|output| !is_large(&output.contents));
        let logs = streams(&self.logs).into_iter().flat_map(Log::parts);
        logs.chain(small.flat_map(|output| parts(&output.path, &output.contents)))
    }
}

/// Uploads a pack. Returns the encoded result of each member, or why it has none.
pub(crate) fn upload(mut members: Vec<Member>) -> Vec<(LeaseId, Result<Vec<u8>, Stop>)> {
    members.sort_unstable_by_key(|member| member.lease);
    let (cancelled, members): (Vec<_>, Vec<_>) = members.into_iter().partition(|member| member.blobs.is_cancelled());
    let bytes = members.iter().map(|member| member.bytes.as_slice()).collect::<Vec<_>>().concat();
    let (digest, pack) = (Digest::of(&bytes), Upload::Memory(bytes.into()));
    let give_up_at = give_up_time(members.iter().map(|member| member.started).min().unwrap_or_else(Instant::now));
    // Any member's lease will do, so one that ends meanwhile does not take the other results with it.
    let mut attempts =
        members.iter().map(|member| persist(&member.blobs, &digest, &pack, give_up_at).map_err(Stop::from));
    let stored = attempts.find(|stored| *stored != Err(Stop::Cancelled));
    let (stored, mut offset) = (stored.unwrap_or(Err(Stop::Cancelled)), 0);
    let results = members.into_iter().map(|Member { lease, bytes, mut result, .. }| {
        place(&mut result, digest, offset);
        offset += bytes.len() as u64;
        (lease, stored.clone().map(|()| result.encode()))
    });
    results.chain(cancelled.into_iter().map(|member| (member.lease, Err(Stop::Cancelled)))).collect()
}

/// Moves the slices that are in the pack to their final place.
fn place(result: &mut TaskResult, digest: Digest, offset: u64) {
    let move_slice = |slice: &mut Slice| {
        *slice =
            if slice.bytes == 0 { Slice::default() } else { Slice { digest, offset: offset + slice.offset, ..*slice } };
    };
    result.stdout.iter_mut().chain(&mut result.stderr).map(|log| &mut log.kept).for_each(move_slice);
    file_slices(result).filter(|slice| slice.bytes < LARGE_BYTES_MIN).for_each(move_slice);
}

/// Returns the slice for each of [`Finished::files`].
fn file_slices(result: &mut TaskResult) -> impl Iterator<Item = &mut Slice> {
    let value = if let Some(TaskValue::Stored(slice)) = &mut result.value { Some(slice) } else { None };
    result.outputs.iter_mut().map(|output| &mut output.contents).chain(value)
}

/// Returns until when an upload is retried: for as long again as its task has taken, which is what giving up would cost.
fn give_up_time(started: Instant) -> Instant {
    Instant::now() + started.elapsed().min(Duration::from_millis(GRACE_MS_MAX))
}

/// Uploads a blob. Each round tries every node several times, which is enough to outlast an election.
fn persist(blobs: &ShardBlobs, digest: &Digest, upload: &Upload, give_up_at: Instant) -> Result<(), Fault> {
    // An empty slice refers to no blob.
    if upload.bytes() == 0 {
        return Ok(());
    }
    loop {
        match blobs.upload(digest, upload) {
            Err(fault) if fault.code == UNREACHABLE && Instant::now() < give_up_at => {
                tracing::debug!(%digest, reason = fault.detail, "upload failed; trying again");
            }
            stored => return stored,
        }
    }
}

fn streams(logs: &Logs) -> [&Log; 2] {
    [logs.of(Stream::Stdout), logs.of(Stream::Stderr)]
}

fn kept_bytes(log: &Log) -> u64 {
    let omitted = log.omitted();
    log.written() - (omitted.end - omitted.start)
}

fn is_large(contents: &Contents) -> bool {
    contents.bytes() >= LARGE_BYTES_MIN
}

fn parts<'f>(path: &'f str, contents: &'f Contents) -> impl Iterator<Item = Result<Vec<u8>, Fault>> {
    split(0..contents.bytes()).map(move |Range { start, end }| match contents {
        Contents::Bytes(bytes) => Ok(bytes[start as usize..end as usize].to_vec()),
        Contents::File { file, .. } => {
            let mut part = vec![0; (end - start) as usize];
            let read = file.read_exact_at(&mut part, start);
            read.map(|()| part).map_err(|error| Fault::new("scratch-unreadable", format!("{path}: {error}")))
        }
    })
}
