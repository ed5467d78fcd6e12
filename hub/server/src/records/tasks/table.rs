//! A job's tasks as of one state. A finished task is read from its *row*, the record on disk of how it ended, and any
//! other task from the scheduler.

use super::captions::Captions;
use super::checkpoints::{self, LastCheckpoint};
use super::plans::{TaskPlans, tasks_of};
use super::{assurance, disputes};
use crate::bodies;
use crate::budget::Meter;
use crate::handle::Hub;
use crate::records::blobs::{blob_problem, lost};
use crate::records::{FoundJob, JobSnapshot, unreadable};
use crate::requester::Requester;
use crate::retired::Reader;
use crate::storage::blobs::{Owner, View as BlobView};
use forge_adapters::Registry;
use forge_api::checkpoint::Checkpoint;
use forge_api::live::LiveUsage;
use forge_api::task::{Task, TaskFailure, TaskOutput, TaskState};
use forge_api::tree::{FileEntry, InputTree};
use forge_api::{Code, Problem};
use forge_event::{AgentId, AttemptNumber, EventIndex, FailureCode, JobId, LeaseId, ShardIndex};
use forge_projections::adapter::Blobs;
use forge_projections::jobs::Job;
use forge_projections::{Adapters, EndedAttempt, RowOutcome, TaskRow, World};
use forge_tasks::command::{
    OMITTED_FIELD, Parameter, Slice, TaskList, TaskResult, TreeEntry, exact_fields, manifest, short_fields, tree_digest,
};
use forge_tasks::python;
use serde_json::{Map, Value};
use std::cell::RefCell;
use std::collections::BTreeMap;
use std::io;
use std::ops::Range;
use std::rc::Rc;
use std::sync::{Arc, OnceLock};
use tokio::time::Instant;

/// What the state knows about a job's tasks.
pub struct TaskTable {
    pub id: JobId,
    pub job: Job,
    /// The index of the state's last event. Task results that were recorded later are ignored.
    pub index: EventIndex,
    /// Whether the job has ended, so that no more of its tasks can finish.
    pub is_final: bool,
    /// The job's tasks, or `None` until it has been planned.
    tasks: Option<TaskList>,
    snapshot: JobSnapshot,
    /// The latest attempt of each task that is assigned, with the number under which users see it. Read on first use.
    leases: OnceLock<BTreeMap<ShardIndex, (AgentId, LeaseId, AttemptNumber)>>,
    /// The failed attempts for which it is not yet known whether the task or its agent is at fault.
    pub(super) provisional: Vec<Arc<EndedAttempt>>,
}

impl TaskTable {
    /// Reads what the state knows about a job's tasks.
    ///
    /// # Errors
    /// 404 if the job's kind does not consist of tasks.
    pub fn of(snapshot: &JobSnapshot) -> Result<Arc<TaskTable>, Problem> {
        let FoundJob { id, record: job, world, .. } = snapshot.get();
        if !job.has_tasks() {
            let detail = format!("job {id} has no tasks, because its kind is `{}`", job.submitted.kind);
            return Err(Problem::new(Code::NotFound, detail).with_fix(format!("use /v1/jobs/{id}/shards")));
        }
        Ok(Arc::new(TaskTable {
            id,
            job: job.clone(),
            index: EventIndex(world.head.events),
            is_final: job.ended.is_some(),
            tasks: tasks_of(job),
            snapshot: snapshot.clone(),
            leases: OnceLock::new(),
            provisional: world.scheduler.provisional_failures(id).cloned().collect(),
        }))
    }

    pub(super) fn world(&self) -> &World {
        self.snapshot.get().world
    }

    pub(super) fn hub(&self) -> &Hub {
        self.snapshot.get().hub
    }

    fn leases(&self) -> &BTreeMap<ShardIndex, (AgentId, LeaseId, AttemptNumber)> {
        self.leases.get_or_init(|| {
            let world = self.world();
            let leases = world.scheduler.leases().of_job(self.id).flat_map(|(agent, grant)| {
                grant.leases().map(move |lease| (running_task(world, lease), (agent, lease, grant.number)))
            });
            leases.collect()
        })
    }

    /// Returns the number of tasks, which is 0 until the job has been planned.
    pub fn count(&self) -> u64 {
        self.tasks.as_ref().map_or(0, |_| self.job.shard_count)
    }

    /// Returns whether a task's result had been recorded as of the table's state, and is not withheld for verification.
    fn shows(&self, row: &TaskRow) -> bool {
        row.recorded <= self.index && self.job.shows(row)
    }

    /// Returns an agent's host name, unless the hub has forgotten the agent.
    pub(super) fn host(&self, agent: AgentId) -> Option<String> {
        Some(self.world().agents.get(agent)?.capabilities.host.clone())
    }

    /// Returns the tasks that are assigned, in ascending order.
    pub fn assigned_tasks(&self) -> impl Iterator<Item = ShardIndex> {
        self.leases().keys().copied()
    }

    /// Returns the parameters that vary between the job's tasks. There are none until it has been planned.
    pub fn parameters(&self) -> &[Parameter] {
        self.tasks.as_ref().map_or(&[], TaskList::parameters)
    }

    /// Returns whether the tasks are Python calls.
    pub(super) fn has_calls(&self) -> bool {
        self.job.submitted.kind == python::KIND
    }

    /// Parses the number of one of the job's tasks.
    ///
    /// # Errors
    /// 404 if there is no such task, or if the job skips it because it reruns only a sample of another job's tasks.
    pub fn number(&self, text: &str) -> Result<ShardIndex, Problem> {
        let number = text.parse().ok().filter(|number: &ShardIndex| u64::from(*number) < self.count());
        let number = number.filter(|number| !self.job.submitted.skips(*number));
        number.ok_or_else(|| Problem::not_found(format!("task {text:.40} of job {}", self.id)))
    }

    /// Runs a query on the job's tasks on a blocking thread, within the node's memory budget.
    ///
    /// # Errors
    /// Any error from `query`, or if the budget does not allow it.
    pub async fn query<T: Send + 'static>(
        self: &Arc<Self>,
        requester: &Requester,
        query: impl Fn(Rows<'_>) -> Result<T, Problem> + Send + Sync + 'static,
    ) -> Result<T, Problem> {
        self.query_as(requester, Owner::Project(self.job.project()), query).await
    }

    /// Like [`TaskTable::query`], with access to the blobs of `owner`.
    pub(super) async fn query_as<T: Send + 'static>(
        self: &Arc<Self>,
        requester: &Requester,
        owner: Owner,
        query: impl Fn(Rows<'_>) -> Result<T, Problem> + Send + Sync + 'static,
    ) -> Result<T, Problem> {
        let table = self.clone();
        let hub = requester.hub.clone();
        let work = move |mut view: BlobView<'_>, meter: &Meter| -> Result<T, Problem> {
            view.owner = owner;
            let blobs = meter.watch(&view);
            let scan = |reader: &Reader| {
                let plans = table.tasks.as_ref().map(|tasks| TaskPlans::new(table.id, &table.job, tasks, reader));
                let captions = RefCell::new(Captions::new(&hub, reader, &blobs));
                let arguments = |job: JobId, task: ShardIndex| captions.borrow_mut().arguments(job, task);
                let returned = |row: &TaskRow| captions.borrow_mut().returned(row);
                let text = |stored: Slice| captions.borrow_mut().text(stored);
                let has_caption_gaps = || captions.borrow().has_gaps();
                Ok(query(Rows {
                    table: &table,
                    plans: plans.as_ref(),
                    read_arguments: &arguments,
                    read_returned: &returned,
                    read_text: &text,
                    has_caption_gaps: &has_caption_gaps,
                    reader,
                    blobs: &blobs,
                }))
            };
            hub.retired().scan(scan).map_err(unreadable)?
        };
        requester.run_with_blobs(self.job.project(), None, work).await
    }
}

/// Returns whether the results of a job's tasks can be listed yet. They cannot before the job has been planned,
/// although reused results already exist then. The results of a verified job cannot be listed until the job has ended.
pub(super) fn lists_rows(job: &Job) -> bool {
    !job.stages.is_empty() && (job.ended.is_some() || !job.withholds_results())
}

/// Returns the task that is shown as running for a lease. If the lease covers a batch of Python calls, this is the
/// batch's last task, which also gets the logs.
pub fn running_task(world: &World, lease: LeaseId) -> ShardIndex {
    world.scheduler.work(lease.job).map_or(lease.shard, |work| work.batch_of(lease.shard).last)
}

/// A task's number and, if it has finished, the record of how it ended.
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

    /// Returns the task's decoded result, if it has one.
    pub fn result(&self) -> Option<TaskResult> {
        self.row.as_ref().and_then(bodies::task_result)
    }
}

impl From<TaskRow> for Entry {
    fn from(row: TaskRow) -> Entry {
        Entry { task: row.task, row: Some(row) }
    }
}

/// A task's arguments or fields, by name.
pub type Cells = Map<String, Value>;

/// Reads a job's tasks during one query: their results on disk, their parameters and their files. All methods block the
/// thread.
#[derive(Clone, Copy)]
pub struct Rows<'a> {
    pub table: &'a TaskTable,
    plans: Option<&'a TaskPlans<'a>>,
    read_arguments: &'a dyn Fn(JobId, ShardIndex) -> Option<Cells>,
    read_returned: &'a dyn Fn(&TaskRow) -> Option<Cells>,
    read_text: &'a dyn Fn(Slice) -> Option<String>,
    /// Returns whether a read error has left out the arguments or the return value of a Python call. See
    /// [`Captions::has_gaps`].
    pub(super) has_caption_gaps: &'a dyn Fn() -> bool,
    pub(super) reader: &'a Reader,
    pub blobs: &'a dyn Blobs,
}

impl<'a> Rows<'a> {
    /// Looks up one task, finished or not.
    pub fn entry(self, task: ShardIndex) -> Result<Entry, Problem> {
        let row = self.reader.row(self.table.id, task).map_err(unreadable)?;
        Ok(Entry { task, row: row.filter(|row| self.table.shows(row)) })
    }

    /// Returns every task in a range, finished or not.
    pub fn entries(
        self,
        tasks: Range<u64>,
        descending: bool,
    ) -> Result<impl Iterator<Item = Result<Entry, Problem>> + 'a, Problem> {
        let mut rows = self.visible_rows(self.reader.rows(self.table.id, tasks.clone(), descending))?.peekable();
        let Range { start, end } = tasks;
        let numbers =
            (start..end).map(move |index| (if descending { end - 1 - (index - start) } else { index }) as ShardIndex);
        Ok(numbers.filter(move |task| !self.table.job.submitted.skips(*task)).map(move |task| {
            self.blobs.ensure_wanted().map_err(blob_problem)?;
            // Only finished tasks have a row. Take the next one if it is this task's, or an error.
            let row = rows.next_if(|row| !matches!(row, Ok(row) if row.task != task)).transpose()?;
            Ok(Entry { task, row })
        }))
    }

    /// Returns the records of how the finished tasks ended, ordered by task.
    pub fn finished(self) -> Result<impl Iterator<Item = Result<TaskRow, Problem>> + 'a, Problem> {
        self.finished_among(0..self.table.count())
    }

    /// Like [`Rows::finished`], for a range of tasks.
    pub fn finished_among(
        self,
        tasks: Range<u64>,
    ) -> Result<impl Iterator<Item = Result<TaskRow, Problem>> + 'a, Problem> {
        self.visible_rows(self.reader.rows(self.table.id, tasks, false))
    }

    /// Returns the records of finished tasks in order of completion. `sequences` selects positions in that order, which
    /// start at 1.
    pub fn by_completion(
        self,
        sequences: Range<u64>,
        descending: bool,
    ) -> Result<impl Iterator<Item = Result<TaskRow, Problem>> + 'a, Problem> {
        let sequences = if lists_rows(&self.table.job) { sequences } else { 0..0 };
        self.visible_rows(self.reader.rows_by_completion(self.table.id, sequences, descending))
    }

    /// Leaves out the task results that are newer than the table's state or are withheld for verification. The iterator
    /// fails once the request has been cancelled.
    fn visible_rows(
        self,
        rows: io::Result<crate::retired::Rows>,
    ) -> Result<impl Iterator<Item = Result<TaskRow, Problem>> + 'a, Problem> {
        let rows = rows.map_err(unreadable)?.map(move |row| {
            self.blobs.ensure_wanted().map_err(blob_problem)?;
            row.map_err(unreadable)
        });
        Ok(rows.filter(move |row| !matches!(row, Ok(row) if !self.table.shows(row))))
    }

    /// Returns a task's state as the API shows it.
    pub fn state(self, entry: &Entry) -> TaskState {
        match &entry.row {
            Some(row) if row.has_succeeded => TaskState::Succeeded,
            Some(TaskRow { outcome: RowOutcome::Cancelled, .. }) => TaskState::Cancelled,
            Some(_) => TaskState::Failed,
            None if self.table.is_final => TaskState::Cancelled,
            None if self.table.leases().contains_key(&entry.task) => TaskState::Running,
            None => TaskState::Queued,
        }
    }

    /// Returns the CPU time and memory that a task is using, or `None` unless its program is running.
    pub fn live(self, entry: &Entry) -> Option<LiveUsage> {
        let lease = self.running_lease(entry)?;
        let hub = self.table.hub();
        let sample = hub.progress().samples().get(lease, Instant::now());
        bodies::live_usage(self.table.world(), lease, sample, hub.clock().now())
    }

    fn running_lease(self, entry: &Entry) -> Option<LeaseId> {
        if self.state(entry) != TaskState::Running {
            return None;
        }
        self.table.leases().get(&entry.task).map(|(_, lease, _)| *lease)
    }

    /// Returns the agent and the number of a task's current or last attempt.
    pub fn attempt(self, entry: &Entry) -> Result<Option<(AgentId, AttemptNumber)>, Problem> {
        // Attempts are numbered from 1, so a row with the number 0 names no attempt.
        if let Some(row) = entry.row.as_ref().filter(|row| row.number > 0) {
            return Ok(Some((row.agent, row.number)));
        }
        if let Some((agent, _, number)) = self.table.leases().get(&entry.task) {
            return Ok(Some((*agent, *number)));
        }
        let is_visible = |ended: &EndedAttempt| ended.recorded <= self.table.index;
        let last = self.reader.last_attempt(self.table.id, entry.task, is_visible).map_err(unreadable)?;
        Ok(last.map(|last| (last.agent, last.number)))
    }

    pub(super) fn plan_of(self, task: ShardIndex) -> Result<Rc<TaskList>, Problem> {
        let plans = self.plans.ok_or_else(|| Problem::not_found(format!("task {task}")))?;
        plans.of(task).map_err(unreadable)
    }

    /// Returns a task's value of each of the [`TaskTable::parameters`].
    pub fn values(self, task: ShardIndex) -> Result<Vec<String>, Problem> {
        self.plan_of(task)?.values(task, self.blobs).map_err(blob_problem)
    }

    /// Returns the arguments of a Python call by name, for display. The result is empty for a command's task.
    pub(super) fn arguments(self, entry: &Entry) -> Cells {
        if !self.table.has_calls() {
            return Cells::new();
        }
        // A retry may lack the arguments of the calls whose results it reuses, so read them from the job that ran the
        // call.
        let (job, task) = entry.row.as_ref().map_or((self.table.id, entry.task), TaskRow::ran_as);
        (self.read_arguments)(job, task).unwrap_or_default()
    }

    /// Returns a task's result fields for display. They are those that its agent has delivered, unless the summary of
    /// its return value has more.
    pub(super) fn fields(self, entry: &Entry) -> Cells {
        let result = entry.result().unwrap_or_default();
        let mut line = result.fields;
        if let Some(fields) = result.stored_fields {
            let Some(stored) = (self.read_text)(fields.stored) else {
                return Cells::from_iter([(OMITTED_FIELD.into(), "they cannot be read".into())]);
            };
            if !result.is_stdout_a_log {
                return exact_fields(&stored).unwrap_or_default();
            }
            // Verification has compared only the short form.
            line = short_fields(&stored);
        }
        let reported = line.as_deref().and_then(exact_fields).unwrap_or_default();
        // In the short form, a number that is not finite is `null`.
        let may_lack_values = reported.is_empty() || reported.values().any(Value::is_null);
        match &entry.row {
            Some(row) if self.table.has_calls() && may_lack_values => (self.read_returned)(row).unwrap_or(reported),
            _ => reported,
        }
    }

    /// Describes how a program has failed, with the message of its exception. Returns `None` unless that message is
    /// stored apart from `result`, and can be read.
    pub(super) fn exception(self, result: Option<TaskResult>) -> Option<String> {
        Some(TaskFailure::raised(&(self.read_text)(result?.stored_exception?)?).detail)
    }

    /// Returns the files that were sent with the job. If a Python job has a working directory, only the files in that
    /// directory are returned.
    pub fn inputs(self) -> Result<Vec<TreeEntry>, Problem> {
        let submitted = &self.table.job.submitted;
        let adapter = Registry.adapter(&submitted.kind, submitted.adapter_version);
        let Some(digest) = adapter.and_then(|adapter| adapter.manifest(&submitted.spec)) else { return Ok(Vec::new()) };
        let files = manifest::load(&digest, self.blobs).map_err(blob_problem)?;
        let entries = files.into_iter().map(|file| file.entry).filter(|entry| !entry.is_placeholder());
        let prefix = match serde_json::from_slice::<python::Spec>(&submitted.spec) {
            Ok(spec) if spec.folder().is_some() => spec.workdir_prefix(),
            _ => return Ok(entries.collect()),
        };
        let mut inside = Vec::new();
        for entry in entries {
            // The client keeps its own support files in `.forge`.
            if let Some(path) = entry.path.strip_prefix(&prefix)
                && !path.starts_with(".forge/")
            {
                inside.push(TreeEntry { path: path.into(), ..entry });
            }
        }
        Ok(inside)
    }

    /// Returns the number, total size and digest of the job's input files, and lists up to `listed_files_max` of them.
    pub fn input_tree(self, listed_files_max: usize) -> Result<InputTree, Problem> {
        let entries = self.inputs()?;
        Ok(InputTree {
            digest: tree_digest(&entries).to_string(),
            count: entries.len() as u64,
            bytes: entries.iter().map(TreeEntry::bytes).sum(),
            files: entries.into_iter().take(listed_files_max).map(FileEntry::from).collect(),
        })
    }

    /// Returns a task's output files. An unfinished task has none.
    pub fn outputs(self, entry: &Entry) -> Result<Vec<TreeEntry>, Problem> {
        entry.result().unwrap_or_default().outputs.load(self.blobs).map_err(blob_problem)
    }

    /// Looks up a task's last checkpoint. The result is empty if its plan has no checkpoints.
    fn checkpoint(self, entry: &Entry) -> Result<LastCheckpoint, Problem> {
        if !self.plan_of(entry.task)?.has_checkpoints() {
            return Ok(LastCheckpoint::default());
        }
        let TaskTable { id, job, .. } = self.table;
        checkpoints::find(self.reader, *id, job, entry.task, entry.row.as_ref()).map_err(unreadable)
    }

    /// Returns a task's outputs, or the files of its last checkpoint.
    ///
    /// # Errors
    /// 404 if the task has no checkpoint to list, or any error reading the list.
    pub fn files(self, entry: &Entry, of_checkpoint: bool) -> Result<Vec<TreeEntry>, Problem> {
        if !of_checkpoint {
            return self.outputs(entry);
        }
        self.checkpoint_files(entry)
    }

    /// Lists the files of a task's checkpoint.
    fn checkpoint_files(self, entry: &Entry) -> Result<Vec<TreeEntry>, Problem> {
        let missing = || Problem::not_found(format!("checkpoint of task {} of job {}", entry.task, self.table.id));
        let checkpoint = self.checkpoint(entry)?.delivered.ok_or_else(missing)?;
        let files = self.plan_of(entry.task)?.checkpoint_files(entry.task, &checkpoint.digest, self.blobs);
        files.map_err(|fault| match fault.code {
            // The checkpoint is invalid, so report an error that clients do not retry.
            FailureCode::BadCheckpoint
            | FailureCode::BadManifest
            | FailureCode::UnsafePath
            | FailureCode::PathCollision => {
                lost(format!("the checkpoint of task {} is invalid: {}", entry.task, fault.detail))
            }
            _ => blob_problem(fault),
        })
    }

    /// Returns a task with all its outputs and, if asked, with the files of its checkpoint.
    ///
    /// # Errors
    /// If the task rows or the blobs that they refer to cannot be read.
    pub fn whole_task(self, entry: &Entry, lists_checkpoint: bool) -> Result<Task, Problem> {
        let mut task = self.task(entry, usize::MAX)?;
        if lists_checkpoint && let Some(checkpoint) = &mut task.checkpoint {
            let tasks = self.plan_of(entry.task)?;
            checkpoint.files =
                TaskOutput::list(&tasks, entry.task, &self.values(entry.task)?, self.checkpoint_files(entry)?);
        }
        Ok(task)
    }

    /// Returns a task, with its outputs unless it has more than `outputs_max`.
    ///
    /// # Errors
    /// If the task rows or the blobs that they refer to cannot be read.
    pub fn task(self, entry: &Entry, outputs_max: usize) -> Result<Task, Problem> {
        let tasks = &*self.plan_of(entry.task)?;
        let values = self.values(entry.task)?;
        let mut task = bodies::task(tasks, entry.task, values.clone(), entry.row.as_ref());
        task.params.extend(self.arguments(entry));
        task.fields = self.fields(entry);
        if (1..=outputs_max).contains(&(task.output_count as usize)) {
            task.set_outputs(tasks, &values, self.outputs(entry)?);
            let private = entry.result().unwrap_or_default().private;
            for output in &mut task.outputs {
                output.private = private.contains(&output.entry.path);
            }
        }
        if let Some(row) = &entry.row {
            task.assurance = assurance::of(self.table, row);
            task.outputs_withheld = assurance::withholds_outputs(self, row)?;
            task.detail =
                disputes::detail(self, row, outputs_max).or_else(|| self.exception(entry.result())).or(task.detail);
        } else if self.table.job.withholds_results()
            && self.reader.row(self.table.id, entry.task).map_err(unreadable)?.is_some()
        {
            task.detail = Some("its result is withheld, because the job has not been verified".into());
        }
        task.live = self.live(entry);
        let last_checkpoint = self.checkpoint(entry)?;
        task.checkpoint_undelivered = last_checkpoint.has_undelivered;
        task.checkpoint = last_checkpoint.delivered.map(|saved| Checkpoint {
            job: saved.source.to_string(),
            saved_at: saved.saved_at.to_string(),
            files: Vec::new(),
        });

        let (agent, attempt) = self.attempt(entry)?.unzip();
        let state = self.state(entry);
        let phase = self.running_lease(entry).map(|lease| self.table.world().scheduler.attempts().phase(lease));
        let host = agent.and_then(|agent| self.table.host(agent));
        let agent = agent.map(|agent| agent.to_string());
        Ok(Task { state, phase, agent, host: host.filter(|host| !host.is_empty()), attempt, ..task })
    }
}
