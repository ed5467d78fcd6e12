//! A job's tasks as of one state: the finished ones from their rows on disk, and the others from the scheduler.

use super::super::blob_request::lost;
use crate::budget::Meter;
use crate::handle::retired::Reader;
use crate::ingress::request::ApiRequest;
use crate::ingress::response::ApiError;
use crate::ingress::view::{View, retired_problem};
use crate::ingress::work;
use crate::storage::blobs::View as BlobView;
use forge_adapters::Registry;
use forge_adapters::command::{Parameter, Slice, TaskResult, Tasks};
use forge_adapters::command::{TreeEntry, manifest};
use forge_api::task::{Task, TaskState};
use forge_api::{Code, Problem};
use forge_event::{AgentId, AttemptNumber, EventIndex, JobId, ShardIndex};
use forge_projections::Adapters;
use forge_projections::adapter::{Blobs, Fault};
use forge_projections::jobs::Job;
use forge_projections::scheduler::JobWork;
use forge_projections::{RowOutcome, TaskRow};
use std::collections::BTreeMap;
use std::io;
use std::ops::Range;

/// What the state knows about a job's tasks.
pub struct TaskTable {
    pub id: JobId,
    pub job: Job,
    /// The state's last event. Rows that were recorded later are ignored.
    pub index: EventIndex,
    /// Whether no more rows can be added.
    pub is_final: bool,
    /// `None` until the job has been planned.
    tasks: Option<Tasks>,
    work: Option<JobWork>,
    /// The latest attempt of each task that is assigned.
    leases: BTreeMap<ShardIndex, (AgentId, AttemptNumber)>,
}

impl TaskTable {
    /// Looks up the job that a request names.
    ///
    /// # Errors
    /// 404 if the key cannot see such a job, or if its kind has no tasks.
    pub async fn open(request: &ApiRequest, id: &str) -> Result<(View, TaskTable), ApiError> {
        TaskTable::in_view(request, request.wait_for_consistency().await?, id)
    }

    /// Like [`TaskTable::open`], for a request that has already waited for its `view`.
    pub fn in_view(request: &ApiRequest, view: View, id: &str) -> Result<(View, TaskTable), ApiError> {
        let view = view.fixed();
        // A retired job is settled, but is not listed as such once it has been put back.
        let is_settled = |id: JobId| view.read(|world| world.jobs.get(id).is_none() || world.jobs.is_settled(id));
        let is_final = id.parse().is_ok_and(is_settled);
        let view = view.with_job(id)?;
        let table = view.read(|world| {
            let (id, job) = request.job(world, id)?;
            if job.tasks.is_none() {
                let detail = format!("job {id} has no tasks, because its kind is `{}`", job.submitted.kind);
                return Err(Problem::new(Code::NotFound, detail).with_fix(format!("use /v1/jobs/{id}/shards")));
            }
            let grants = world.scheduler.leases().of_job(id);
            let leases = grants
                .flat_map(|(agent, grant)| grant.leases().map(move |lease| (lease.shard, (agent, lease.attempt))));
            Ok(TaskTable {
                id,
                job: job.clone(),
                index: EventIndex(world.head.events),
                is_final,
                tasks: job.stages.first().and_then(|stage| {
                    forge_adapters::tasks_of(&job.submitted.kind, &job.submitted.spec, &stage.plan_body)
                }),
                work: world.scheduler.work(id).cloned(),
                leases: leases.collect(),
            })
        })?;
        Ok((view, table))
    }

    /// Returns the number of tasks, which is 0 until the job has been planned.
    pub fn count(&self) -> u64 {
        self.tasks.as_ref().map_or(0, Tasks::count)
    }

    pub fn parameters(&self) -> &[Parameter] {
        self.tasks.as_ref().map_or(&[], Tasks::parameters)
    }

    /// Runs a query within the node's budget.
    ///
    /// # Errors
    /// Any error from `query`, or see [`work::run`].
    pub async fn query<T: Send + 'static>(
        self,
        request: &ApiRequest,
        query: impl Fn(Rows<'_>) -> Result<T, Problem> + Send + Sync + 'static,
    ) -> Result<T, ApiError> {
        let (hub, store, project) = (request.hub().clone(), request.rest.blobs.clone(), self.job.project());
        let runtime = tokio::runtime::Handle::current();
        let work = move |meter: &Meter| {
            let view = BlobView::new(&store, runtime.clone(), meter.stop(), project, None);
            let blobs = meter.watch(&view);
            hub.retired()
                .scan(|reader| Ok(query(Rows { table: &self, reader, blobs: &blobs })))
                .map_err(retired_problem)?
        };
        Ok(work::run(request, Some(project), work).await??)
    }
}

/// A task, and its row if it has finished.
pub struct Entry {
    pub task: ShardIndex,
    pub row: Option<TaskRow>,
}

impl Entry {
    /// Returns the encoded result, which is empty unless the task's program has run.
    pub fn result_bytes(&self) -> &[u8] {
        match self.row.as_ref().map(|row| &row.outcome) {
            Some(RowOutcome::Result(bytes)) => bytes,
            _ => &[],
        }
    }

    pub fn result(&self) -> Option<TaskResult> {
        TaskResult::decode(self.result_bytes())
    }
}

impl From<TaskRow> for Entry {
    fn from(row: TaskRow) -> Entry {
        Entry { task: row.task, row: Some(row) }
    }
}

/// A table with access to its rows and its parameters. All methods block.
#[derive(Clone, Copy)]
pub struct Rows<'a> {
    pub table: &'a TaskTable,
    reader: &'a Reader,
    blobs: &'a dyn Blobs,
}

fn blob_problem(Fault { code, detail }: Fault) -> Problem {
    let detail = format!("failed to read the job's files: {detail}");
    match code {
        "blob-lost" => lost(detail),
        "blob-missing" => Problem::new(Code::NotFound, detail),
        _ => Problem::new(Code::BlobStoreUnavailable, detail),
    }
}

impl<'a> Rows<'a> {
    pub fn entry(self, task: ShardIndex) -> Result<Entry, Problem> {
        let row = self.reader.row(self.table.id, task).map_err(retired_problem)?;
        Ok(Entry { task, row: row.filter(|row| row.recorded <= self.table.index) })
    }

    /// Returns every task in a range, finished or not.
    pub fn entries(
        self,
        tasks: Range<u64>,
        descending: bool,
    ) -> Result<impl Iterator<Item = Result<Entry, Problem>> + 'a, Problem> {
        let mut rows = self.known(self.reader.rows(self.table.id, tasks.clone(), descending))?.peekable();
        let Range { start, end } = tasks;
        Ok((start..end).map(move |at| {
            let task = (if descending { end - 1 - (at - start) } else { at }) as ShardIndex;
            self.blobs.ensure_wanted().map_err(blob_problem)?;
            let row = rows.next_if(|row| !matches!(row, Ok(row) if row.task != task)).transpose()?;
            Ok(Entry { task, row })
        }))
    }

    /// Returns the rows of the finished tasks, ordered by task.
    pub fn finished(self) -> Result<impl Iterator<Item = Result<TaskRow, Problem>> + 'a, Problem> {
        self.known(self.reader.rows(self.table.id, 0..self.table.count(), false))
    }

    /// Returns the rows with these sequence numbers, in order of completion.
    pub fn by_completion(
        self,
        sequences: Range<u64>,
        descending: bool,
    ) -> Result<impl Iterator<Item = Result<TaskRow, Problem>> + 'a, Problem> {
        // A retry has the rows that it reuses before it has a plan.
        let sequences = if self.table.tasks.is_some() { sequences } else { 0..0 };
        self.known(self.reader.rows_by_completion(self.table.id, sequences, descending))
    }

    /// Drops the rows that the state does not know yet, and fails once the request has been stopped.
    fn known(
        self,
        rows: io::Result<crate::handle::retired::Rows>,
    ) -> Result<impl Iterator<Item = Result<TaskRow, Problem>> + 'a, Problem> {
        let rows = rows.map_err(retired_problem)?.map(move |row| {
            self.blobs.ensure_wanted().map_err(blob_problem)?;
            row.map_err(retired_problem)
        });
        Ok(rows.filter(move |row| !matches!(row, Ok(row) if row.recorded > self.table.index)))
    }

    pub fn state(self, entry: &Entry) -> TaskState {
        let TaskTable { job, work, leases, .. } = self.table;
        match &entry.row {
            Some(row) if row.has_succeeded => TaskState::Succeeded,
            Some(_) => TaskState::Failed,
            None if job.ended.is_some() => TaskState::Cancelled,
            None if leases.contains_key(&entry.task) => TaskState::Running,
            // Its result has no row until the agent has signed it.
            None if work.as_ref().is_some_and(|work| work.is_accepted(entry.task)) => TaskState::Running,
            None => TaskState::Queued,
        }
    }

    /// Returns the agent and the number of a task's current or last attempt.
    pub fn attempt(self, entry: &Entry) -> Option<(AgentId, AttemptNumber)> {
        entry.row.as_ref().map(|row| (row.agent, row.attempt)).or_else(|| self.table.leases.get(&entry.task).copied())
    }

    /// Returns a task's value of each of the [`TaskTable::parameters`].
    pub fn values(self, task: ShardIndex) -> Result<Vec<String>, Problem> {
        self.table.tasks.as_ref().map_or(Ok(Vec::new()), |tasks| tasks.values(task, self.blobs)).map_err(blob_problem)
    }

    /// Appends a value that is stored in a blob.
    pub fn append_value(self, Slice { digest, offset, bytes }: Slice, buffer: &mut Vec<u8>) -> Result<(), Problem> {
        let start = buffer.len();
        buffer.resize(start + bytes as usize, 0);
        self.blobs.read(&digest, offset, &mut buffer[start..]).map_err(blob_problem)
    }

    /// Returns the files in the job's manifest.
    pub fn inputs(self) -> Result<Vec<TreeEntry>, Problem> {
        let submitted = &self.table.job.submitted;
        let digest = Registry
            .adapter(&submitted.kind, submitted.adapter_version)
            .and_then(|adapter| adapter.manifest(&submitted.spec));
        let files = digest.map(|digest| manifest::load(&digest, self.blobs)).transpose().map_err(blob_problem)?;
        Ok(files.into_iter().flatten().map(|file| file.entry).collect())
    }

    pub fn outputs(self, entry: &Entry) -> Result<Vec<TreeEntry>, Problem> {
        entry.result().unwrap_or_default().outputs.load(self.blobs).map_err(blob_problem)
    }

    /// Returns a task, with its outputs unless it has more than `outputs_max`.
    pub fn task(self, entry: &Entry, outputs_max: usize) -> Result<Task, Problem> {
        let tasks = self.table.tasks.as_ref().ok_or_else(|| Problem::not_found(format!("task {}", entry.task)))?;
        let values = self.values(entry.task)?;
        let mut task = Task::of(tasks, entry.task, values.clone(), entry.row.as_ref());
        if (1..=outputs_max).contains(&(task.output_count as usize)) {
            task.set_outputs(tasks, &values, self.outputs(entry)?);
        }
        let (agent, attempt) = self.attempt(entry).map(|(agent, attempt)| (agent.to_string(), attempt)).unzip();
        Ok(Task { state: self.state(entry), agent, attempt, ..task })
    }
}
