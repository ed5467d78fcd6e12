//! Reads the *captions* of Python calls: short summaries of a call's arguments or return value, which the table of
//! tasks displays.
//!
//! A caption is a line of JSON after the end of a pickle. Captions are only for display, so a call whose caption is
//! malformed or cannot be read has empty cells. A task's stored fields and the message of its exception are read here
//! too.

use crate::bodies;
use crate::handle::Hub;
use crate::retired::Reader;
use forge_event::{Digest, FailureCode, JobId, ShardIndex};
use forge_projections::TaskRow;
use forge_projections::adapter::{Blobs, Fault};
use forge_projections::jobs::patched_spec;
use forge_tasks::command::{FIELDS_BYTES_MAX, Slice, TaskValue, exact_fields, number_of_field};
use forge_tasks::python::record::HEADER_BYTES;
use forge_tasks::python::{Source, Spec};
use serde_json::{Map, Value};
use std::ops::Range;

/// How much of a blob is read at a time.
const BUFFER_BYTES: u64 = 16 << 10;
/// Captions in a larger blob are ignored, because this node may have to fetch all of it.
const BLOB_BYTES_MAX: u64 = 256 << 20;
/// The size in bytes of an offset or a length in the blobs that hold the calls' arguments and return values.
const WORD_BYTES: u64 = 8;

/// Reads the JSON summaries (captions) of Python calls' arguments and return values for one query. Tasks are mostly
/// read in order, so it caches what it has read last.
pub struct Captions<'a> {
    hub: &'a Hub,
    reader: &'a Reader,
    calls: Option<Calls>,
    /// The job and the first task of the batch of calls that was read last. `records` has the byte range of each return
    /// value in that batch.
    batch: Option<(JobId, ShardIndex)>,
    records: Vec<Range<u64>>,
    index: BufferedBlob<'a>,
    items: BufferedBlob<'a>,
    values: BufferedBlob<'a>,
}

/// A range of Python calls that were submitted, or added to a job, together, and therefore share one spec.
struct Calls {
    job: JobId,
    tasks: Range<u64>,
    spec: Spec,
}

impl<'a> Captions<'a> {
    /// Creates a reader that has read nothing yet.
    pub fn new(hub: &'a Hub, reader: &'a Reader, blobs: &'a dyn Blobs) -> Captions<'a> {
        let buffer =
            || BufferedBlob { blobs, digest: None, is_readable: false, has_gaps: false, start: 0, bytes: Vec::new() };
        Captions {
            hub,
            reader,
            calls: None,
            batch: None,
            records: Vec::new(),
            index: buffer(),
            items: buffer(),
            values: buffer(),
        }
    }

    /// Returns whether a call's arguments or return value were left out because of a read error that may be temporary.
    pub fn has_gaps(&self) -> bool {
        self.index.has_gaps || self.items.has_gaps || self.values.has_gaps
    }

    /// Returns the arguments of a call by name. Like all parameters, they are strings.
    pub fn arguments(&mut self, job: JobId, task: ShardIndex) -> Option<Map<String, Value>> {
        self.load_calls(job, task)?;
        let Calls { tasks, spec, .. } = self.calls.as_ref()?;
        // The index has the number of items, the start of each, and the end of the last.
        let index_bytes = WORD_BYTES * (tasks.end - tasks.start + 2);
        let entry = WORD_BYTES * (u64::from(task) - tasks.start + 1);
        let start = self.index.word(&spec.items, entry)?.checked_add(index_bytes)?;
        let end = self.index.word(&spec.items, entry + WORD_BYTES)?.checked_add(index_bytes)?;
        let mut arguments = self.items.caption(&spec.items, start..end)?;
        arguments.retain(|name, value| name != "item" && value.is_string());
        Some(arguments)
    }

    /// Returns a text that was stored with a task's result, or `None` if it cannot be read.
    pub fn text(&mut self, Slice { digest, offset, bytes }: Slice) -> Option<String> {
        Some(String::from_utf8_lossy(self.values.read(&Source::Blob(digest), offset..offset + bytes)?).into_owned())
    }

    /// Returns the named fields that summarise a Python call's return value in the table of tasks. Returns `None` if
    /// the call failed, if its job has secrets, or if there is no readable summary.
    pub fn returned(&mut self, row: &TaskRow) -> Option<Map<String, Value>> {
        let value = bodies::task_result(row)?.value?;
        let (job, task) = row.ran_as();
        self.load_calls(job, task)?;
        // An agent does not mask secrets in a return value, which includes its caption.
        if !row.has_succeeded || !self.calls.as_ref()?.spec.options.secrets.is_empty() {
            return None;
        }
        let value_bytes = value.bytes();
        let (source, mut offset) = match value {
            TaskValue::Inline(bytes) => (Source::Inline { bytes }, 0),
            TaskValue::Stored(slice, _) => (Source::Blob(slice.digest), slice.offset),
        };
        let value_end = offset.checked_add(value_bytes)?;
        if self.batch != Some((row.job, row.batch.first)) {
            self.batch = Some((row.job, row.batch.first));
            self.records.clear();
        }
        let position = (row.task - row.batch.first) as usize;
        while self.records.len() <= position {
            if let Some(previous) = self.records.last() {
                offset = previous.end;
            }
            let start = offset.checked_add(HEADER_BYTES as u64)?;
            let end = start.checked_add(self.values.word(&source, start - WORD_BYTES)?)?;
            if end > value_end {
                return None;
            }
            self.records.push(start..end);
        }
        self.values.caption(&source, self.records[position].clone())
    }

    /// Loads into `self.calls` the range of calls that includes `task`, with its spec. Returns `None` if that cannot be
    /// read.
    fn load_calls(&mut self, job: JobId, task: ShardIndex) -> Option<()> {
        if self.calls.as_ref().is_some_and(|calls| calls.job == job && calls.tasks.contains(&u64::from(task))) {
            return Some(());
        }
        let live = self.hub.read(|world| world.jobs.get(job).map(|record| record.submitted.spec.clone()));
        let submitted = match live {
            Some(spec) => spec,
            None => self.reader.get(job).ok()??.job.submitted.spec.clone(),
        };
        let mut spec: Spec = serde_json::from_slice(&submitted).ok()?;
        let mut first = 0;
        if let Some(added) = self.reader.addition(job, task).ok()? {
            spec = serde_json::from_value(patched_spec(&submitted, &added.spec_patch)?).ok()?;
            first = u64::from(added.tasks.first);
        }
        let count = self.index.word(&spec.items, 0)?;
        self.calls = Some(Calls { job, tasks: first..first + count, spec });
        Some(())
    }
}

/// The part of a blob that was read last.
struct BufferedBlob<'a> {
    blobs: &'a dyn Blobs,
    digest: Option<Digest>,
    /// Whether the last read has succeeded. If not, the same blob is not tried again, so that a lost blob is not
    /// searched for once per call.
    is_readable: bool,
    /// Whether any read has failed for a reason other than a deleted or lost blob, so that a later query might succeed.
    has_gaps: bool,
    start: u64,
    bytes: Vec<u8>,
}

impl BufferedBlob<'_> {
    /// Reads a little-endian number.
    fn word(&mut self, source: &Source, offset: u64) -> Option<u64> {
        let bytes = self.read(source, offset..offset + WORD_BYTES)?;
        Some(u64::from_le_bytes(bytes.try_into().ok()?))
    }

    /// Reads the line of JSON (the caption) that follows the pickle in a byte range. A pickle without a caption ends
    /// with a full stop, so it is never mistaken for JSON.
    fn caption(&mut self, source: &Source, range: Range<u64>) -> Option<Map<String, Value>> {
        let start = range.start.max(range.end.saturating_sub(FIELDS_BYTES_MAX as u64 + 1));
        let line = self.read(source, start..range.end)?.rsplit(|byte| *byte == b'\n').next()?;
        // A lone number is written as Python prints it.
        let number = match str::from_utf8(line).ok()? {
            object if object.starts_with('{') => return exact_fields(object),
            "inf" => "Infinity",
            "-inf" => "-Infinity",
            "nan" => "NaN",
            number => number,
        };
        let fields = exact_fields(&format!("{{\"result\":{number}}}"))?;
        if fields.len() == 1 && number_of_field(&fields["result"]).is_some() { Some(fields) } else { None }
    }

    /// Returns the bytes of `source` in `range`, or `None` if they cannot be read.
    fn read<'s>(&'s mut self, source: &'s Source, range: Range<u64>) -> Option<&'s [u8]> {
        let digest = match source {
            Source::Inline { bytes } => return bytes.get(range.start as usize..range.end as usize),
            Source::Blob(digest) => *digest,
        };
        let is_buffered = self.start <= range.start && range.end <= self.start + self.bytes.len() as u64;
        if self.digest != Some(digest) || (self.is_readable && !is_buffered) {
            self.digest = Some(digest);
            let filled = self.fill(&digest, range.clone());
            self.is_readable = filled.is_ok();
            self.has_gaps |=
                filled.is_err_and(|fault| !matches!(fault.code, FailureCode::BlobMissing | FailureCode::BlobLost));
        }
        if !self.is_readable {
            return None;
        }
        self.bytes.get((range.start - self.start) as usize..range.end.checked_sub(self.start)? as usize)
    }

    /// Reads `range`, and what follows if there is room. The buffer stays empty if the blob is too large.
    fn fill(&mut self, digest: &Digest, Range { start, end }: Range<u64>) -> Result<(), Fault> {
        let blob_bytes = self.blobs.bytes(digest)?;
        self.start = start;
        self.bytes.clear();
        if blob_bytes > BLOB_BYTES_MAX || start >= blob_bytes {
            return Ok(());
        }
        self.bytes.resize((blob_bytes - start).min(BUFFER_BYTES.max(end.saturating_sub(start))) as usize, 0);
        self.blobs.read(digest, start, &mut self.bytes)
    }
}
