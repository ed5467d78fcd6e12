//! What a task has printed: from its agent while it runs, and from its result afterwards.

use super::table::running_task;
use crate::cluster::peers::Peers;
use crate::records::blobs::{read_slice, storage_problem};
use crate::records::{FoundJob, on_thread, unreadable};
use crate::requester::Requester;
use crate::retired::Reader;
use crate::storage::blobs::Owner;
use forge_api::task_log::{LogChunk, LogSource, LogStream};
use forge_api::{Code, Problem};
use forge_event::{AgentId, AttemptNumber, JobId, LeaseId, NodeId, ProjectId, RequeueReason, ShardIndex};
use forge_projections::{RowOutcome, TaskRow};
use forge_protocol::log::{LogPart, LogRequest, Stream, part_at};
use forge_tasks::command::{Log, Slice, TaskResult};
use futures::TryStreamExt;
use std::io;
use std::sync::Arc;

/// A client's read position in a task's log.
#[derive(Clone, Copy)]
pub struct Cursor {
    pub stream: LogStream,
    pub attempt: Option<AttemptNumber>,
    pub offset: u64,
    pub restarted: bool,
}

/// An attempt that is running.
#[derive(Clone, Copy)]
struct Running {
    lease: LeaseId,
    /// The attempt's number as users see it.
    number: AttemptNumber,
    agent: AgentId,
    /// The node that the agent is connected to.
    node: Option<NodeId>,
}

/// What the state in memory knows about a task whose output is being read.
pub struct Found {
    project: ProjectId,
    job: JobId,
    task: ShardIndex,
    running: Option<Running>,
    /// Whether no further result can be recorded for the task.
    is_closed: bool,
    /// Whether an agent has reported an outcome for the task that is not final yet, because another agent may still
    /// rerun the task.
    is_provisional: bool,
    /// Whether verification may still replace the task's result.
    is_replaceable: bool,
    /// The agents whose results in this job were contradicted by other agents, or `None` if the job is not verified.
    outvoted: Option<Vec<AgentId>>,
}

/// Looks up task number `n` of a job, in order to read its output. If two attempts are running at once, it picks the
/// one that the client is `following`, and otherwise the older one.
pub fn find(job: FoundJob<'_>, n: &str, following: Option<AttemptNumber>) -> Result<Found, Problem> {
    let FoundJob { id: job, record, world, .. } = job;
    // A client may start to follow a task before its job has been planned.
    let exists = |task: &u32| record.has_tasks() && (record.stages.is_empty() || u64::from(*task) < record.shard_count);
    let task = n.parse().ok().filter(exists).ok_or_else(|| Problem::not_found(format!("task {n:.40} of job {job}")))?;
    let batch_first = world.scheduler.work(job).map_or(task, |work| work.batch_of(task).first);
    let grants = world.scheduler.leases().of_job(job).filter(|(_, grant)| grant.shards.contains(batch_first));
    // `false` sorts before `true`, so the followed attempt is the minimum.
    let running = grants.min_by_key(|(_, grant)| Some(grant.number) != following).map(|(agent, grant)| Running {
        lease: LeaseId { job, shard: batch_first, attempt: grant.attempt },
        number: grant.number,
        agent,
        node: world.agents.get(agent).and_then(|agent| agent.session).map(|session| session.node),
    });
    // When one lease covers a batch of tasks, its logs belong to the last of them. The agent may shorten the batch, so
    // that task is known only once the agent has reported where the batch ends.
    let has_logs = |lease| {
        running_task(world, lease) == task
            && (batch_first == task || world.scheduler.attempts().observed(lease).is_some_and(|seen| seen.is_shortened))
    };
    Ok(Found {
        project: record.project(),
        job,
        task,
        running: running.filter(|running| has_logs(running.lease)),
        is_closed: record.ended.is_some(),
        is_provisional: world.scheduler.history(job, task).reports.has_votes(),
        is_replaceable: record.withholds_results() && record.ended.is_none(),
        outvoted: record.task_verification().map(|verification| verification.outvoted.clone()),
    })
}

/// Returns the next chunk of a task's stdout or stderr, starting at `cursor`. It reads the output of attempt `only` or,
/// if that is `None`, of the task's current or last attempt.
pub async fn read(
    requester: &Requester,
    peers: &Peers,
    task: Found,
    cursor: Cursor,
    only: Option<AttemptNumber>,
) -> Result<LogChunk, Problem> {
    let may_run_again = (task.is_provisional || task.is_replaceable) && only.is_none();
    let only = match (only, cursor.attempt) {
        // The followed attempt has succeeded, so stay with it: the runs that verify it would only repeat its output.
        (None, Some(followed)) if is_compared(requester, &task, followed).await? => Some(followed),
        _ => only,
    };
    if let Some(Running { lease, number, agent, node }) = task.running
        && only.is_none_or(|only| only == number)
    {
        let cursor = cursor.of_attempt(number);
        let stream = if cursor.stream == LogStream::Stdout { Stream::Stdout } else { Stream::Stderr };
        if let Some(node) = node
            && let Some(part) = peers.read_log(node, agent, LogRequest { lease, stream, offset: cursor.offset }).await
        {
            return Ok(cursor.chunk(LogSource::Live, part));
        }
        return Ok(cursor.nothing(LogSource::Unreachable));
    }
    let hub = requester.hub.clone();
    let project = task.project;
    let chunk = match on_thread(move || hub.retired().scan(|reader| recorded(reader, &task, only)).map_err(unreadable))
        .await?
    {
        Recorded::Result(attempt, result) => stored(requester, project, &result, cursor.of_attempt(attempt)).await?,
        Recorded::Nothing { is_final } => LogChunk { complete: is_final, ..cursor.nothing(LogSource::None) },
    };
    Ok(LogChunk { complete: chunk.complete && !may_run_again, ..chunk })
}

/// Returns whether an attempt in a verified job has succeeded, and other agents have not contradicted its agent.
async fn is_compared(requester: &Requester, found: &Found, number: AttemptNumber) -> Result<bool, Problem> {
    let Some(outvoted) = &found.outvoted else { return Ok(false) };
    let hub = requester.hub.clone();
    let Found { job, task, .. } = *found;
    let find = move |reader: &Reader| reader.last_attempt(job, task, |ended| ended.number == number);
    let ended = on_thread(move || hub.retired().scan(find).map_err(unreadable)).await?;
    Ok(ended.is_some_and(|ended| ended.reason == RequeueReason::Compared && !outvoted.contains(&ended.agent)))
}

enum Recorded {
    Result(AttemptNumber, Arc<[u8]>),
    Nothing { is_final: bool },
}

/// Returns the recorded result of attempt `only`. Without `only`, returns the last attempt's result, once the task has
/// ended or has an outcome that only waits for confirmation.
fn recorded(reader: &Reader, found: &Found, only: Option<AttemptNumber>) -> io::Result<Recorded> {
    let is_wanted = |attempt| only.is_none_or(|only| only == attempt);
    // If the task's row does not answer the request, search the attempts of the task that actually ran. For a reused
    // result, that task belongs to an earlier job.
    let (job, task) = match reader.row(found.job, found.task)? {
        Some(TaskRow { number: attempt, outcome: RowOutcome::Result(result), .. }) if is_wanted(attempt) => {
            return Ok(Recorded::Result(attempt, result));
        }
        None if !found.is_closed && !found.is_provisional && only.is_none() => {
            return Ok(Recorded::Nothing { is_final: false });
        }
        None => (found.job, found.task),
        Some(row) => row.ran_as(),
    };
    if let Some(last) = reader.last_attempt(job, task, |ended| is_wanted(ended.number))?
        && let Some(result) = last.result
    {
        return Ok(Recorded::Result(last.number, result));
    }
    Ok(Recorded::Nothing { is_final: true })
}

/// Returns the chunk at `cursor` of the log that a task's result refers to.
async fn stored(requester: &Requester, project: ProjectId, result: &[u8], cursor: Cursor) -> Result<LogChunk, Problem> {
    let result = TaskResult::decode(result).ok_or_else(|| Problem::new(Code::Internal, Code::Internal.example()))?;
    let log = if cursor.stream == LogStream::Stdout { result.stdout } else { result.stderr }.unwrap_or_default();
    let (offset, slice) = slice_at(&log, cursor.offset);
    let part = LogPart { offset, bytes: read_bytes(requester, project, slice).await?, written: log.written_bytes() };
    let chunk = cursor.chunk(LogSource::Stored, part);
    Ok(LogChunk { complete: !chunk.has_more(), ..chunk })
}

/// Returns the part of a stored log to send for a request at `offset`: its offset in the log, and its slice of a blob.
fn slice_at(log: &Log, offset: u64) -> (u64, Slice) {
    let omitted = log.omitted_at..log.omitted_at + log.omitted_bytes;
    let part = part_at(offset, &omitted, log.written_bytes());
    // The blob lacks the omitted range, so offsets after that range shift back by its length.
    let kept_offset = if part.start < omitted.end { part.start } else { part.start - log.omitted_bytes };
    (
        part.start,
        Slice { offset: log.kept.offset.saturating_add(kept_offset), bytes: part.end - part.start, ..log.kept },
    )
}

async fn read_bytes(requester: &Requester, project: ProjectId, slice: Slice) -> Result<Vec<u8>, Problem> {
    if slice.bytes == 0 {
        return Ok(Vec::new());
    }
    let parts = read_slice(&requester.hub, &requester.blobs, Owner::Project(project), slice).await?;
    Ok(parts.try_collect::<Vec<_>>().await.map_err(|error| storage_problem(error.into()))?.concat())
}

impl Cursor {
    /// Returns the read position in the log of `attempt`, which starts over if the client was following another
    /// attempt.
    fn of_attempt(self, attempt: AttemptNumber) -> Cursor {
        let restarted = self.offset > 0 && self.attempt.is_some_and(|followed| followed != attempt);
        Cursor { attempt: Some(attempt), offset: if restarted { 0 } else { self.offset }, restarted, ..self }
    }

    fn chunk(self, source: LogSource, LogPart { offset, bytes, written }: LogPart) -> LogChunk {
        let next_offset = offset + bytes.len() as u64;
        let (encoding, data) = LogChunk::encode(bytes);
        LogChunk {
            stream: self.stream,
            attempt: self.attempt,
            restarted: self.restarted,
            source,
            omitted_bytes: offset - self.offset,
            offset,
            encoding,
            data,
            next_offset,
            written_bytes: written,
            complete: false,
        }
    }

    fn nothing(self, source: LogSource) -> LogChunk {
        self.chunk(source, LogPart::empty(self.offset))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn offsets_of_the_program_are_mapped_into_the_pack() {
        let log = Log {
            kept: Slice { offset: 1000, bytes: 20, ..Slice::default() },
            omitted_at: 10,
            omitted_bytes: 80,
            ..Log::default()
        };
        let parts = [3, 10, 95, 100].map(|offset| slice_at(&log, offset)).map(|(at, s)| (at, s.offset, s.bytes));
        assert_eq!(parts, [(3, 1003, 7), (90, 1010, 10), (95, 1015, 5), (100, 1020, 0)]);
    }
}
