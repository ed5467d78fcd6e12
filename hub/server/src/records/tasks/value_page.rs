//! A page of the values of a Python job: one binary frame for each stored row, in order of completion.

use super::table::{Entry, Rows};
use forge_adapters::command::{Slice, TaskValue};
use forge_api::Problem;
use forge_event::{DurationMs, JobId};
use forge_projections::{RowOutcome, World};

/// A page ends once it has this many frames, or this many bytes.
const FRAMES_MAX: u64 = 16_384;
const PAGE_BYTES_MAX: usize = 2 << 20;
/// A larger value ends its page, and is streamed instead of being read into memory.
const BUFFERED_BYTES_MAX: u64 = 1 << 20;
/// How long a page of a large job is held back for more frames, since each page costs a write to the table of rows.
pub const LINGER: DurationMs = DurationMs(50);
/// A page is not held back if it would have this many frames, or if no more than this many tasks are unfinished.
const LINGER_TASKS_MAX: u64 = 128;

/// The status byte of a frame.
enum Status {
    Succeeded = 0,
    FailedWithValue = 1,
    FailedWithoutValue = 2,
    Cancelled = 3,
}

/// What a client has received so far.
#[derive(Clone, Copy)]
pub struct Cursor {
    /// The sequence number of the last row received. Sequence numbers start at 1.
    pub sequence: u64,
    pub task_count: u64,
}

impl Cursor {
    /// Returns whether there is a frame to send, or none can follow.
    pub fn has_news(self, job: JobId, world: &World) -> bool {
        self.backlog(job, world).is_none_or(|(unsent, unfinished)| unsent > 0 || unfinished == 0)
    }

    /// Returns whether a page should be sent now, instead of waiting up to [`LINGER`] for more frames.
    pub fn has_enough(self, job: JobId, world: &World) -> bool {
        self.backlog(job, world)
            .is_none_or(|(unsent, unfinished)| unsent >= LINGER_TASKS_MAX || unfinished <= LINGER_TASKS_MAX)
    }

    /// Counts the finished tasks that have not been sent, and the unfinished ones. Returns `None` if the job can get no
    /// more rows.
    fn backlog(self, id: JobId, world: &World) -> Option<(u64, u64)> {
        let job = world.jobs.get(id).filter(|job| job.ended.is_none())?;
        if job.stages.is_empty() {
            // The job has not been planned, so any number of tasks may follow.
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

impl ValuePage {
    /// Reads the page that follows `after`.
    ///
    /// # Errors
    /// If the task rows or the blobs that they refer to cannot be read.
    pub fn read(rows: Rows<'_>, after: Cursor) -> Result<ValuePage, Problem> {
        let mut frames = Vec::new();
        let mut streamed = None;
        let mut cursor = after;
        let mut can_continue = !rows.table.is_final;
        for (count, row) in (0..).zip(rows.stored_after(after.sequence)?) {
            if count == FRAMES_MAX || frames.len() >= PAGE_BYTES_MAX || streamed.is_some() {
                can_continue = true;
                break;
            }
            let row = row?;
            cursor = Cursor { sequence: row.sequence, task_count: cursor.task_count.saturating_add(row.batch.count()) };
            let batch = row.batch;
            let has_succeeded = row.has_succeeded;
            let is_cancelled = row.outcome == RowOutcome::Cancelled;
            let result = Entry::from(row).result().unwrap_or_default();
            let status = match &result.value {
                None if is_cancelled => Status::Cancelled,
                None => Status::FailedWithoutValue,
                Some(_) if has_succeeded => Status::Succeeded,
                Some(_) => Status::FailedWithValue,
            };
            let has_printed = result.stdout.iter().chain(&result.stderr).any(|log| log.written_bytes() > 0);

            // A frame is a header (first task, task count, status, whether it printed, value size) and then the value.
            frames.extend([batch.first, batch.count() as u32].map(u32::to_le_bytes).as_flattened());
            frames.extend([status as u8, has_printed.into()]);
            frames.extend(result.value.as_ref().map_or(0, TaskValue::bytes).to_le_bytes());
            match result.value {
                Some(TaskValue::Inline(bytes)) => frames.extend(bytes),
                // A large value is streamed after the frames, so it must be the last one on this page.
                Some(TaskValue::Stored(slice, _)) if slice.bytes > BUFFERED_BYTES_MAX => streamed = Some(slice),
                Some(TaskValue::Stored(slice, _)) if slice.bytes > 0 => rows.append_value(slice, &mut frames)?,
                _ => {}
            }
        }
        // End the list once every task's value has been sent, without waiting for the commits that finish the job.
        let has_all =
            !rows.table.job.accepts_tasks() && rows.table.count() > 0 && cursor.task_count >= rows.table.count();
        let next = if can_continue && !has_all { Some(cursor) } else { None };
        Ok(ValuePage { frames, streamed, next })
    }
}
