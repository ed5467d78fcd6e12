//! Uploads the logs, files and values of finished tasks, and adds their slices to the results. Everything here blocks.

use super::piece::{Piece, Source, concatenate};
use crate::attempt::{Attempt, Contents, Log, Logs, OutputFile, Stream};
use crate::blobs::{ShardBlobs, Upload, is_refusal};
use forge_adapters::command::{
    self, CallSums, EntryKind, Outcome, Outputs, PACK_BYTES_MAX, Slice, TaskResult, TaskValue, TreeEntry,
};
use forge_contract::adapter::Fault;
use forge_event::{Digest, FailureCode, LeaseId};
use forge_kernels::host::Stop;
use std::collections::BTreeSet;

use std::sync::Arc;
use tokio::time::Instant;

/// A task whose logs and files exceed this does not share a pack. It bounds the memory that a waiting result takes.
pub(super) const SHARED_BYTES_MAX: u64 = 256 << 10;
/// An output file or a value of at least this size is a blob of its own.
const LARGE_BYTES_MIN: u64 = 1 << 20;
/// Replaces `LARGE_BYTES_MIN` for a task with more than [`FEW_FILES_MAX`] files, which would otherwise need too many
/// blobs.
const LARGE_AMONG_MANY_BYTES_MIN: u64 = PACK_BYTES_MAX / 2;
const FEW_FILES_MAX: usize = 1000;

/// A task whose program has ended, with what it has left to upload.
#[derive(Debug)]
pub(crate) struct Finished {
    lease: LeaseId,
    started: Instant,
    result: TaskResult,
    logs: Logs,
    outputs: Vec<OutputFile>,
    /// The return values of the task's Python calls, unless they are inline in the result.
    value: Option<(Contents, CallSums)>,
    is_verified: bool,
    blobs: ShardBlobs,
}

/// A task's part of a pack.
#[derive(Debug)]
pub(crate) struct Member {
    pub lease: LeaseId,
    pub(super) started: Instant,
    pub(super) bytes: Vec<u8>,
    /// The task's result, whose slices are still relative to `bytes`.
    result: TaskResult,
    blobs: ShardBlobs,
}

impl Finished {
    /// Collects what an attempt has to upload after its executor has returned `result`. Returns `None` if there is
    /// nothing.
    ///
    /// # Errors
    /// If the executor left something to upload although its shard is not a task.
    pub fn of(attempt: &Attempt, result: &[u8], started: Instant) -> Result<Option<Finished>, Fault> {
        let Some(logs) = attempt.logs().cloned() else { return Ok(None) };
        let (outputs, value) =
            if attempt.is_revoked() { Default::default() } else { (attempt.take_outputs(), attempt.take_value()) };
        if outputs.is_empty() && value.is_none() && streams(&logs).iter().all(|log| log.written() == 0) {
            return Ok(None);
        }
        let task = TaskResult::decode(result).zip(attempt.blobs().cloned());
        let (result, blobs) =
            task.ok_or_else(|| Fault::new(FailureCode::NotATask, "only a task can have logs and files"))?;
        blobs.close();
        let is_verified = attempt.is_verified();
        Ok(Some(Finished { lease: attempt.lease(), started, result, logs, outputs, value, is_verified, blobs }))
    }

    /// Returns whether the task is small enough to share a pack.
    pub fn is_small(&self) -> bool {
        self.outputs.len() <= Outputs::INLINE_MAX
            && self.pieces().iter().map(Piece::bytes).sum::<u64>() <= SHARED_BYTES_MAX
    }

    /// Reads the logs and files of a [small](Finished::is_small) task into memory.
    ///
    /// # Errors
    /// `scratch_unreadable`.
    pub fn into_member(mut self) -> Result<Member, Fault> {
        let mut pieces = self.pieces();
        let bytes = concatenate(pieces.iter_mut()).collect::<Result<Vec<_>, _>>()?.concat();
        let places = pieces.into_iter().map(|piece| (piece.digest, piece.slice)).collect();
        self.result.outputs = Outputs::Inline(self.fill_in(places));
        Ok(Member { lease: self.lease, started: self.started, bytes, result: self.result, blobs: self.blobs })
    }

    /// Uploads each large file, packs of everything else, and a tree that is too large for the result. Returns the encoded result.
    ///
    /// # Errors
    /// If a file cannot be read, or the task has been cancelled.
    pub fn upload_alone(mut self) -> Result<Vec<u8>, Fault> {
        let refusal = match self.upload_all() {
            Err(fault) if is_refusal(&fault) => fault,
            uploaded => return uploaded,
        };
        // The hub has refused the outputs, but the logs alone may still fit.
        self.outputs = Vec::new();
        self.value = None;
        self.result = not_stored(self.result, refusal);
        match self.upload_all() {
            // Even the logs were refused, so report the result without them.
            Err(fault) if is_refusal(&fault) => Ok(self.result.encode()),
            uploaded => uploaded,
        }
    }

    /// Makes one attempt at [`Finished::upload_alone`], and fails if the hub refuses any blob.
    fn upload_all(&mut self) -> Result<Vec<u8>, Fault> {
        let large_bytes = if self.outputs.len() > FEW_FILES_MAX { LARGE_AMONG_MANY_BYTES_MIN } else { LARGE_BYTES_MIN };
        let mut pieces = self.pieces();
        let mut pack = Vec::new();
        let mut pack_bytes = 0;
        let mut uploaded = BTreeSet::new();
        for piece in &mut pieces {
            if piece.bytes() >= large_bytes {
                self.store(vec![piece], &mut uploaded)?;
                continue;
            }
            if pack_bytes + piece.bytes() > PACK_BYTES_MAX {
                self.store(std::mem::take(&mut pack), &mut uploaded)?;
                pack_bytes = 0;
            }
            pack_bytes += piece.bytes();
            pack.push(piece);
        }
        self.store(pack, &mut uploaded)?;
        let places = pieces.into_iter().map(|piece| (piece.digest, piece.slice)).collect();
        let (outputs, tree) = Outputs::of(self.fill_in(places));
        if let Some(tree) = tree {
            self.blobs.deliver(&Digest::of(&tree), &Upload::Memory(tree.into()))?;
        }
        Ok(TaskResult { outputs, ..self.result.clone() }.encode())
    }

    /// Uploads some pieces as one blob, and notes in each where it is. `uploaded` collects the digests of this result's
    /// blobs.
    fn store(&self, mut pieces: Vec<&mut Piece<'_>>, uploaded: &mut BTreeSet<Digest>) -> Result<(), Fault> {
        let (mut digest, mut upload) = match &mut pieces[..] {
            // A single file is uploaded in place, without a copy.
            [piece] if let Some(file) = piece.source.open()? => {
                if let Source::Contents(Contents::File { digest: Some(digest), .. }) = piece.source {
                    piece.digest = *digest;
                } else {
                    // Reading the piece computes its digest.
                    for part in concatenate([&mut **piece].into_iter()) {
                        part?;
                        self.blobs.check_cancelled()?;
                    }
                }
                (piece.digest, Upload::File { file: Arc::new(file), bytes: piece.bytes() })
            }
            pieces => self.blobs.spool(concatenate(pieces.iter_mut().map(|piece| &mut **piece)))?,
        };
        // The slices of a result must not overlap. If this blob equals an earlier one, a random trailer changes its
        // digest.
        if !uploaded.insert(digest) {
            let trailer = rand::random::<u128>().to_le_bytes().to_vec();
            (digest, upload) =
                self.blobs.spool(concatenate(pieces.iter_mut().map(|piece| &mut **piece)).chain([Ok(trailer)]))?;
        }
        let has_products = pieces.iter().any(|piece| matches!(piece.source, Source::Contents(_)));
        for piece in pieces {
            move_slice(&mut piece.slice, digest, 0);
        }
        self.blobs.deliver(&digest, &upload)?;
        if has_products {
            self.blobs.keep_output(digest, &upload);
        }
        Ok(())
    }

    /// Returns what has to be stored: the two logs, the outputs and the value.
    fn pieces(&self) -> Vec<Piece<'_>> {
        let value = self.value.as_ref().map(|(contents, _)| contents);
        let contents = self.outputs.iter().map(|output| &output.contents).chain(value).map(Source::Contents);
        streams(&self.logs).map(Source::Log).into_iter().chain(contents).map(Piece::new).collect()
    }

    /// Completes the result with the digest and the slice of each of the [`Finished::pieces`], and returns the output tree.
    fn fill_in(&mut self, places: Vec<(Digest, Slice)>) -> Vec<TreeEntry> {
        if self.is_verified && !self.logs.of(Stream::Stdout).omitted().is_empty() {
            let (kept_stdout, _) = places[Stream::Stdout as usize];
            self.result.kept_stdout = Some(kept_stdout);
        }
        let mut places = places.into_iter();
        let mut next_place = || places.next().expect("every piece has a place");
        [self.result.stdout, self.result.stderr] = streams(&self.logs).map(|log| {
            let (_, kept) = next_place();
            let omitted = log.omitted();
            if log.written() == 0 {
                return None;
            }
            Some(command::Log {
                kept,
                omitted_at: omitted.start,
                omitted_bytes: omitted.end - omitted.start,
                digest: log.digest(),
            })
        });
        let mut entries = Vec::from_iter(self.outputs.drain(..).map(|output| output.entry));
        for entry in &mut entries {
            // Every entry has a piece, even a folder or a link, so its place has to be consumed.
            let place = next_place();
            if let EntryKind::File { digest, stored, .. } = &mut entry.kind {
                (*digest, *stored) = place;
            }
        }
        if let Some((_, sums)) = &self.value {
            let (_, stored) = next_place();
            self.result.value = Some(TaskValue::Stored(stored, *sums));
        }
        entries
    }
}

/// Uploads a pack. Returns the encoded result of each member, or why it has none.
pub(crate) fn upload(mut members: Vec<Member>) -> Vec<(LeaseId, Result<Vec<u8>, Stop>)> {
    members.sort_unstable_by_key(|member| member.lease);
    let (cancelled, members): (Vec<_>, Vec<_>) = members.into_iter().partition(|member| member.blobs.is_cancelled());
    let bytes = members.iter().map(|member| member.bytes.as_slice()).collect::<Vec<_>>().concat();
    let digest = Digest::of(&bytes);
    let pack = Upload::Memory(bytes.into());
    // Any member's lease can authorise the upload. Try each, so that one cancelled task does not fail the others.
    let mut attempts = members.iter().map(|member| member.blobs.deliver(&digest, &pack));
    let stored = attempts.find(|stored| !matches!(stored, Err(Fault { code: FailureCode::Cancelled, .. })));
    if let Some(Ok(())) = stored
        && let Some(member) = members.iter().find(|member| member.result.outputs.count() > 0)
    {
        member.blobs.keep_output(digest, &pack);
    }
    let is_shared = members.len() > 1;
    let mut offset = 0;
    let results = members.into_iter().map(|mut member| match stored.clone() {
        Some(Ok(())) => {
            place(&mut member.result, digest, offset);
            offset += member.bytes.len() as u64;
            (member.lease, Ok(member.result.encode()))
        }
        // Retry each member alone, so that no task fails because another task's files are too large.
        Some(Err(fault)) if is_refusal(&fault) && is_shared => upload(vec![member]).remove(0),
        Some(Err(fault)) if is_refusal(&fault) => (member.lease, Ok(not_stored(member.result, fault).encode())),
        Some(Err(fault)) => (member.lease, Err(fault.into())),
        None => (member.lease, Err(Stop::Cancelled)),
    });
    results.chain(cancelled.into_iter().map(|member| (member.lease, Err(Stop::Cancelled)))).collect()
}

/// Moves the slices of a member to their final place in its pack.
fn place(result: &mut TaskResult, digest: Digest, offset: u64) {
    for log in result.stdout.iter_mut().chain(&mut result.stderr) {
        move_slice(&mut log.kept, digest, offset);
    }
    if let Outputs::Inline(entries) = &mut result.outputs {
        for entry in entries {
            if let EntryKind::File { stored, .. } = &mut entry.kind {
                move_slice(stored, digest, offset);
            }
        }
    }
    if let Some(TaskValue::Stored(slice, _)) = &mut result.value {
        move_slice(slice, digest, offset);
    }
}

/// Points a slice into the blob `digest`, and shifts it by `offset`. An empty slice refers to no blob.
fn move_slice(slice: &mut Slice, digest: Digest, offset: u64) {
    *slice =
        if slice.bytes == 0 { Slice::default() } else { Slice { digest, offset: offset + slice.offset, ..*slice } };
}

fn streams(logs: &Logs) -> [&Log; 2] {
    [logs.of(Stream::Stdout), logs.of(Stream::Stderr)]
}

/// Returns the result of a task whose files the hub has refused. An interrupted task keeps its outcome, and only loses
/// its logs.
fn not_stored(result: TaskResult, refusal: Fault) -> TaskResult {
    let outcome = match &result.outcome {
        outcome @ (Outcome::Interrupted | Outcome::Checkpointed(_)) => outcome.clone(),
        _ => Outcome::NotStored(refusal.detail),
    };
    TaskResult { stdout: None, stderr: None, ..result.without_products(outcome) }
}
