//! Pages of a Python job's return values, in order of completion. Each call, or batch of calls that finished together,
//! is encoded as one binary frame.

use super::table::lists_rows;
use crate::bodies;
use crate::budget::Meter;
use crate::records::blobs::blob_problem;
use crate::records::{FoundJob, unreadable};
use crate::requester::Requester;
use crate::retired::Reader;
use crate::storage::blobs::View;
use forge_api::{Code, Problem};
use forge_event::{DurationMs, EventIndex, JobId, ProjectId};
use forge_projections::adapter::Blobs;
use forge_projections::jobs::Job;
use forge_projections::{RowOutcome, World};
use forge_tasks::command::{Slice, TaskValue};
use forge_tasks::python;
use std::sync::Arc;

/// A page ends once it has this many frames, or this many bytes.
const FRAMES_MAX: u64 = 16_384;
const PAGE_BYTES_MAX: usize = 2 << 20;
/// A return value that is larger than this ends its page, and is streamed instead of being read into memory.
const BUFFERED_BYTES_MAX: u64 = 1 << 20;
/// How long a page of return values waits for more calls to finish before it is sent, since each page costs a request.
pub const LINGER: DurationMs = DurationMs(50);
/// A page of return values is sent without waiting for `LINGER` if this many finished tasks are unsent, or if no more
/// than this many tasks are unfinished.
const LINGER_TASKS_MAX: u64 = 128;

/// The status byte of a frame.
enum Status {
    Succeeded = 0,
    FailedWithValue = 1,
    FailedWithoutValue = 2,
    Cancelled = 3,
}

/// How far a client has read through a Python job's return values.
#[derive(Clone, Copy)]
pub struct Cursor {
    /// The position, in order of completion, of the last result that the client has received. Positions start at 1.
    pub sequence: u64,
    pub task_count: u64,
}

impl Cursor {
    /// Returns whether a waiting request can be answered: a task has finished that the client has not received, or no
    /// more tasks can finish.
    pub fn has_news(self, job: JobId, world: &World) -> bool {
        self.backlog(job, world).is_none_or(|(unsent, unfinished)| unsent > 0 || unfinished == 0)
    }

    /// Returns whether a page should be sent now, instead of waiting up to [`LINGER`] for more frames.
    pub fn has_enough(self, job: JobId, world: &World) -> bool {
        self.backlog(job, world)
            .is_none_or(|(unsent, unfinished)| unsent >= LINGER_TASKS_MAX || unfinished <= LINGER_TASKS_MAX)
    }

    /// Returns the number of finished tasks that have not been sent, and the number of unfinished tasks. Returns `None`
    /// if the job has ended.
    fn backlog(self, id: JobId, world: &World) -> Option<(u64, u64)> {
        let job = world.jobs.get(id).filter(|job| job.ended.is_none())?;
        if !lists_rows(job) {
            // Nothing can be sent yet, and any number of tasks may follow.
            return Some((0, u64::MAX));
        }
        let unsent = job.folded_count.saturating_sub(self.task_count);
        // An open job may get more tasks, so it always counts one more as unfinished.
        let unfinished = job.shard_count - job.folded_count + u64::from(job.accepts_tasks());
        Some((unsent, unfinished))
    }
}

/// One page of a Python job's return values, encoded as binary frames.
pub struct ValuePage {
    pub frames: Vec<u8>,
    /// The value of the last frame, if it is too large to be part of `frames`.
    pub streamed: Option<Slice>,
    /// The cursor for the next page, or `None` if this is the last page.
    pub next: Option<Cursor>,
}

/// What is needed from the cluster's state to read a Python job's return values. Clients ask for values very often, so
/// this copies only a few fields.
#[derive(Clone)]
pub struct Values {
    pub job: JobId,
    pub project: ProjectId,
    /// The index of the state's last event. Task results that were recorded later are ignored.
    pub index: EventIndex,
    lists_rows: bool,
    /// The job, if it withholds some results until verification is complete. It is needed to decide which ones to send.
    withholding: Option<Arc<Job>>,
    has_ended: bool,
    /// The number of the job's tasks, or `None` if the job has not been planned or more tasks may be added.
    final_count: Option<u64>,
}

impl Values {
    /// Takes from the state what is needed to read the job's return values.
    ///
    /// # Errors
    /// 404 if it is not a Python job.
    pub fn of(found: FoundJob<'_>) -> Result<Values, Problem> {
        let FoundJob { id: job, record, .. } = found;
        if record.submitted.kind != python::KIND {
            let detail = format!("job {job} has no values, because its kind is `{}`", record.submitted.kind);
            let route = if record.has_tasks() { "tasks" } else { "result" };
            return Err(Problem::new(Code::NotFound, detail).with_fix(format!("use /v1/jobs/{job}/{route}")));
        }
        let is_planned = !record.stages.is_empty();
        Ok(Values {
            job,
            project: record.project(),
            index: found.index(),
            lists_rows: lists_rows(record),
            withholding: if record.withholds_results() { Some(Arc::new(record.clone())) } else { None },
            has_ended: record.ended.is_some(),
            final_count: if is_planned && !record.accepts_tasks() { Some(record.shard_count) } else { None },
        })
    }

    /// Reads the page that follows `after`.
    ///
    /// # Errors
    /// If the task rows or the blobs that they refer to cannot be read.
    pub async fn page(&self, requester: &Requester, after: Cursor) -> Result<ValuePage, Problem> {
        let hub = requester.hub.clone();
        let values = self.clone();
        let read = move |view: View<'_>, meter: &Meter| -> Result<ValuePage, Problem> {
            hub.retired().scan(|reader| Ok(values.read(reader, &meter.watch(&view), after))).map_err(unreadable)?
        };
        requester.run_with_blobs(self.project, None, read).await
    }

    fn read(&self, reader: &Reader, blobs: &dyn Blobs, after: Cursor) -> Result<ValuePage, Problem> {
        let mut frames = Vec::new();
        let mut streamed = None;
        let mut cursor = after;
        let mut can_continue = !self.has_ended;
        let sequences = if self.lists_rows { after.sequence.saturating_add(1)..u64::MAX } else { 0..0 };
        let rows = reader.stored_rows(self.job, sequences).map_err(unreadable)?;
        let rows =
            rows.filter(|row| !matches!(row, Ok(row) if row.sequence <= after.sequence || row.recorded > self.index));
        for (count, row) in (0..).zip(rows) {
            if count == FRAMES_MAX || frames.len() >= PAGE_BYTES_MAX || streamed.is_some() {
                can_continue = true;
                break;
            }
            let row = row.map_err(unreadable)?;
            cursor = Cursor { sequence: row.sequence, task_count: cursor.task_count.saturating_add(row.batch.count()) };
            if self.withholding.as_ref().is_some_and(|job| !job.shows(&row)) {
                continue;
            }
            let batch = row.batch;
            let has_succeeded = row.has_succeeded;
            let is_cancelled = row.outcome == RowOutcome::Cancelled;
            let result = bodies::task_result(&row).unwrap_or_default();
            let status = match &result.value {
                None if is_cancelled => Status::Cancelled,
                None => Status::FailedWithoutValue,
                Some(_) if has_succeeded => Status::Succeeded,
                Some(_) => Status::FailedWithValue,
            };
            let has_printed = result.stdout.iter().chain(&result.stderr).any(|log| log.written_bytes() > 0);
            let flags = u8::from(has_printed) | u8::from(!result.discarded.is_empty()) << 1;

            // A frame is a header (first task, task count, status, flags, value size) and then the value.
            frames.extend([batch.first, batch.count() as u32].map(u32::to_le_bytes).as_flattened());
            frames.extend([status as u8, flags]);
            frames.extend(result.value.as_ref().map_or(0, TaskValue::bytes).to_le_bytes());
            match result.value {
                Some(TaskValue::Inline(bytes)) => frames.extend(bytes),
                // A large value is streamed after the frames, so it must be the last one on this page.
                Some(TaskValue::Stored(slice, _)) if slice.bytes > BUFFERED_BYTES_MAX => streamed = Some(slice),
                Some(TaskValue::Stored(slice, _)) if slice.bytes > 0 => {
                    let start = frames.len();
                    frames.resize(start + slice.bytes as usize, 0);
                    blobs.read(&slice.digest, slice.offset, &mut frames[start..]).map_err(blob_problem)?;
                }
                _ => {}
            }
        }
        // End the list once every task's value has been sent, without waiting for the commits that finish the job.
        let has_all = self.final_count.is_some_and(|count| cursor.task_count >= count);
        let next = if can_continue && !has_all { Some(cursor) } else { None };
        Ok(ValuePage { frames, streamed, next })
    }
}
