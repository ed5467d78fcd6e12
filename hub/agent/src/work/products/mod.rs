//! Delivers the logs, output files and return values of finished tasks, and records in each task's result which part of
//! which blob holds them. All functions here block.
//!
//! If they are small, they are sent together with the result, as its *attachment*. Otherwise, they are uploaded before
//! the result is sent.
//!
//! The hub's log keeps a result for good, so nothing that a program has printed, returned or raised may stay in it.
//! [`Finished::of`] therefore takes out the task's fields and the message of its exception, which are delivered too.

mod piece;
#[cfg(test)]
mod tests;

use crate::attempt::{Attempt, Contents, Log, Logs, OutputFile, Stream};
use crate::blobs::{ShardBlobs, Upload, is_refusal};
use forge_contract::adapter::Fault;
use forge_event::{Digest, FailureCode};
use forge_protocol::limits::ATTACHMENT_BYTES_MAX;
use forge_tasks::command::{
    self, CallSums, EntryKind, Outcome, Outputs, PACK_BYTES_MAX, Slice, StoredFields, TaskResult, TaskValue, TreeEntry,
};
use piece::{Piece, Source, concatenate};
use std::collections::BTreeSet;
use std::sync::Arc;

/// An output file or a value of at least this size is a blob of its own.
const LARGE_BYTES_MIN: u64 = 1 << 20;
/// Replaces `LARGE_BYTES_MIN` for a task with more than [`FEW_FILES_MAX`] files, which would otherwise need too many
/// blobs.
const LARGE_AMONG_MANY_BYTES_MIN: u64 = PACK_BYTES_MAX / 2;
const FEW_FILES_MAX: usize = 1000;

/// A task whose program has ended, with what it has left to deliver.
#[derive(Debug)]
pub(crate) struct Finished {
    result: TaskResult,
    logs: Logs,
    outputs: Vec<OutputFile>,
    /// The return values of the task's Python calls.
    value: Option<(Contents, CallSums)>,
    /// The type and message of the task's exception or, if it has none, its fields.
    note: Option<Contents>,
    is_verified: bool,
    blobs: ShardBlobs,
}

impl Finished {
    /// Collects what an attempt has to upload after its executor has returned `result`. Returns `None` if there is
    /// nothing.
    ///
    /// # Errors
    /// If the executor left something to upload although its shard is not a task.
    pub fn of(attempt: &Attempt, result: &[u8]) -> Result<Option<Finished>, Fault> {
        let Some(logs) = attempt.logs().cloned() else { return Ok(None) };
        let (outputs, value) =
            if attempt.is_revoked() { Default::default() } else { (attempt.take_outputs(), attempt.take_value()) };
        let mut result = TaskResult::decode(result);
        let note = result.as_mut().and_then(take_note).map(|text| Contents::Bytes(text.into_bytes()));
        let has_logs = streams(&logs).iter().any(|log| log.written() > 0);
        if outputs.is_empty() && value.is_none() && note.is_none() && !has_logs {
            return Ok(None);
        }
        let task = result.zip(attempt.blobs().cloned());
        let (result, blobs) = task.ok_or_else(|| {
            Fault::new(
                FailureCode::NotATask,
                "the shard left logs or output files to upload, but only a task can have them",
            )
        })?;
        blobs.close();
        let is_verified = attempt.is_verified();
        Ok(Some(Finished { result, logs, outputs, value, note, is_verified, blobs }))
    }

    /// Returns whether the task's logs, files and value can be sent together with its result, as an attachment, instead
    /// of being uploaded separately. They have to be small enough.
    ///
    /// The logs of a task that was stopped early are always uploaded separately, because the hub wants them even if it
    /// rejects the result.
    pub fn is_attachable(&self) -> bool {
        self.outputs.len() <= Outputs::INLINE_MAX
            && self.pieces().iter().map(Piece::bytes).sum::<u64>() <= ATTACHMENT_BYTES_MAX as u64
            && !crate::session::salvage::is_worthwhile(&self.result)
    }

    /// Returns the encoded result and the attachment of an [attachable](Finished::is_attachable) task.
    ///
    /// # Errors
    /// `scratch_unreadable`.
    pub fn attach(mut self) -> Result<(Vec<u8>, Vec<u8>), Fault> {
        let mut pieces = self.pieces();
        let attachment = concatenate(pieces.iter_mut()).collect::<Result<Vec<_>, _>>()?.concat();
        let digest = Digest::of(&attachment);
        for piece in &mut pieces {
            piece.place_in(digest);
        }
        let places = pieces.into_iter().map(|piece| (piece.digest, piece.slice)).collect();
        self.result.outputs = Outputs::Inline(self.fill_in(places));
        Ok((self.result.encode(), attachment))
    }

    /// Uploads the task's logs, files and value, and returns the encoded result that refers to them.
    ///
    /// Each large file becomes a blob of its own, and the small ones are packed into shared blobs. The list of output
    /// files is uploaded too if it is too large for the result.
    ///
    /// # Errors
    /// If a file cannot be read, or the task has been cancelled.
    pub fn upload(mut self) -> Result<Vec<u8>, Fault> {
        let refusal = match self.upload_all() {
            Err(fault) if is_refusal(&fault) => fault,
            uploaded => return uploaded,
        };
        // The hub has refused the outputs, but the logs alone may still fit.
        self.outputs = Vec::new();
        self.value = None;
        self.note = None;
        self.result = self.result.not_stored(refusal.detail);
        match self.upload_all() {
            // Even the logs were refused, so report the result without them.
            Err(fault) if is_refusal(&fault) => Ok(self.result.encode()),
            uploaded => uploaded,
        }
    }

    /// Makes one attempt at [`Finished::upload`], and fails if the hub refuses any blob.
    fn upload_all(&mut self) -> Result<Vec<u8>, Fault> {
        let large_bytes = if self.outputs.len() > FEW_FILES_MAX { LARGE_AMONG_MANY_BYTES_MIN } else { LARGE_BYTES_MIN };
        let mut pieces = self.pieces();
        let mut pack = Vec::new();
        let mut pack_bytes = 0;
        let mut uploaded = BTreeSet::new();
        // The note is a blob of its own, so that a node can list the tasks without fetching their outputs.
        let note_position = self.note.as_ref().map(|_| pieces.len() - 1);
        for (position, piece) in pieces.iter_mut().enumerate() {
            if piece.bytes() >= large_bytes || Some(position) == note_position {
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
            piece.place_in(digest);
        }
        self.blobs.deliver(&digest, &upload)?;
        if has_products {
            self.blobs.keep_output(digest, &upload);
        }
        Ok(())
    }

    /// Returns what has to be stored: the two logs, the outputs, the value and the note.
    fn pieces(&self) -> Vec<Piece<'_>> {
        let value = self.value.as_ref().map(|(contents, _)| contents);
        let contents =
            self.outputs.iter().map(|output| &output.contents).chain(value).chain(&self.note).map(Source::Contents);
        streams(&self.logs).map(Source::Log).into_iter().chain(contents).map(Piece::new).collect()
    }

    /// Records in the result where the logs, the value and the note are stored, and returns the list of output files with their
    /// locations. `places` has the digest and the location of each of the [`Finished::pieces`], in the same order.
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
        if let Some(Contents::Bytes(note)) = &self.note {
            let (_, stored) = next_place();
            let digest = StoredFields::digest_of(&String::from_utf8_lossy(note));
            match self.result.outcome {
                Outcome::Raised(_) => self.result.stored_exception = Some(stored),
                _ => self.result.stored_fields = Some(StoredFields { stored, digest }),
            }
        }
        entries
    }
}

/// Removes and returns the text in a result that comes from the task's program. Of an exception, the type stays.
fn take_note(result: &mut TaskResult) -> Option<String> {
    let fields = result.fields.take();
    let Outcome::Raised(summary) = &mut result.outcome else { return fields };
    let type_name = summary.split_once(':')?.0.to_owned();
    Some(std::mem::replace(summary, type_name))
}

fn streams(logs: &Logs) -> [&Log; 2] {
    [logs.of(Stream::Stdout), logs.of(Stream::Stderr)]
}
