//! Summarises the results of a job's finished tasks in a *tally*: their failures by cause, their result fields, and how
//! far they are verified. The tally of a large job is stored, so that each task's result (its row) is read only once.
//!
//! Rows are counted in order of completion, but the tally does not depend on that order unless it exceeds a limit.

use super::assurance;
use super::table::{Entry, Rows, TaskTable, lists_rows};
use crate::bodies;
use crate::budget::Budget;
use crate::handle::Hub;
use crate::records::Snapshot;
use crate::requester::Requester;
use crate::storage::blobs::BlobStore;
use forge_api::Problem;
use forge_api::task::{Cause, SCAN_TASKS_MAX, TaskFailure, TaskState};
use forge_api::task_verification::Assurance;
use forge_event::{AgentId, EventIndex, JobId, ShardIndex};
use forge_projections::TaskRow;
use serde::{Deserialize, Serialize};
use serde_json::Value;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;
use tokio::time::Instant;

/// Maximum total size of the task results that one request reads in order to summarise a job.
const SCAN_BYTES_MAX: usize = 256 << 20;
/// Maximum number of distinct result fields that become columns in a job's table of tasks.
pub(super) const FIELDS_MAX: usize = 256;
/// Maximum number of example tasks that are listed for one kind of failure.
const EXAMPLES_MAX: usize = 10;
/// Once there are this many groups of failures, all further exception types share one group.
const EXCEPTION_GROUPS_MAX: usize = 64;
/// Maximum number of failed tasks whose numbers a job's summary (`Tally`) keeps. It keeps the lowest numbers.
const FAILED_MAX: usize = 16_384;
/// A job's summary (`Tally`) is written to disk once it covers this many more finished tasks than the stored copy.
const UNSTORED_ROWS_MAX: usize = 1024;
/// Once a job has this many finished tasks, its summary (`Tally`) is kept up to date in the background, even if nobody
/// asks for it.
const LARGE_JOB_TASKS_MIN: u64 = 16_384;
const REFRESH_INTERVAL: Duration = Duration::from_secs(5);
const REFRESH_TIMEOUT: Duration = Duration::from_secs(60);

/// The cause, exit code, signal and exception type that a group of failures shares.
pub(super) type GroupKey = (Cause, Option<u8>, Option<u8>, Option<String>);

#[derive(Default, Serialize, Deserialize)]
pub(super) struct Tally {
    basis: Basis,
    /// The [sequence number](TaskRow::sequence) of the last row that has been counted.
    last_sequence: u64,
    /// The agents that computed or confirmed the counted results. If one of them is found wrong, the summary is
    /// rebuilt.
    contributors: BTreeSet<AgentId>,
    pub by_assurance: BTreeMap<Assurance, u64>,
    /// The failures, grouped by how they failed. The map is bounded, because exit codes and signals have 8 bits, and
    /// exception types are limited by [`EXCEPTION_GROUPS_MAX`].
    pub groups: BTreeMap<GroupKey, Group>,
    /// The lowest numbers of the tasks that have failed.
    pub failed: BTreeSet<ShardIndex>,
    pub fields: BTreeMap<String, Field>,
    pub has_more_fields: bool,
    pub discards: Discards,
    /// Whether the summary is incomplete: there were too many tasks for one request to read, or a value was unreadable.
    #[serde(skip)]
    pub is_partial: bool,
}

/// The parts of the cluster's state that a job's summary (`Tally`) depends on, apart from the task results. They show
/// whether a stored summary is still valid.
#[derive(Default, Serialize, Deserialize)]
struct Basis {
    index: EventIndex,
    incarnation: EventIndex,
    withholds_results: bool,
    verdicts: BTreeMap<AgentId, EventIndex>,
}

#[derive(Default, Serialize, Deserialize)]
pub(super) struct Group {
    pub count: u64,
    /// The lowest numbers of the tasks that failed in this way.
    pub examples: BTreeSet<ShardIndex>,
}

#[derive(Serialize, Deserialize)]
pub(super) struct Field {
    /// The first task that has this result field, and the field's position among that task's fields.
    pub first_use: (ShardIndex, usize),
    /// Whether all values of the field are numbers, apart from nulls. `None` while all are null.
    pub is_numeric: Option<bool>,
}

/// Counts the tasks that wrote files which were not kept as outputs.
#[derive(Default, Serialize, Deserialize)]
pub(super) struct Discards {
    pub task_count: u64,
    /// The task that serves as the example, as whether it has failed and its number. It is the first successful task
    /// that discarded files, or else the first failed one.
    pub example: Option<(bool, ShardIndex)>,
    /// For each number of discarded files, how many successful tasks list that many.
    pub successes_by_length: BTreeMap<usize, u64>,
}

pub(super) fn group_key(failure: &TaskFailure) -> GroupKey {
    // The detail of a Python exception has the form `Type: message`.
    let exception = if failure.cause == Cause::Exception { failure.detail.split(':').next() } else { None };
    (failure.cause, failure.exit_code, failure.signal, exception.map(String::from))
}

/// Adds a task to a set that keeps only the `count_max` lowest task numbers.
fn keep_lowest(tasks: &mut BTreeSet<ShardIndex>, task: ShardIndex, count_max: usize) {
    tasks.insert(task);
    if tasks.len() > count_max {
        tasks.pop_last();
    }
}

impl Basis {
    fn of(table: &TaskTable) -> Basis {
        Basis {
            index: table.index,
            incarnation: table.world().cluster.incarnation(),
            withholds_results: table.job.withholds_results(),
            verdicts: table.world().verification.verdicts_in(table.job.project()),
        }
    }
}

impl Tally {
    /// Returns the summary of the job's finished tasks that users may see. It starts from the stored summary if that is
    /// still valid, and reads only the tasks that finished since.
    ///
    /// # Errors
    /// If the task results cannot be read.
    pub fn of(rows: Rows<'_>) -> Result<Tally, Problem> {
        let table = rows.table;
        let basis = Basis::of(table);
        let stored = if lists_rows(&table.job) { rows.reader.tally::<Tally>(table.id) } else { None };
        let is_outdated_view = stored
            .as_ref()
            .is_some_and(|stored| stored.basis.incarnation == basis.incarnation && stored.basis.index > basis.index);
        let mut tally = stored.filter(|stored| stored.holds_on(&basis, rows)).unwrap_or_default();
        tally.basis = basis;

        let mut row_count = 0;
        let mut bytes = 0;
        for row in rows.by_completion(tally.last_sequence + 1..u64::MAX, false)? {
            if row_count == SCAN_TASKS_MAX || bytes > SCAN_BYTES_MAX {
                tally.is_partial = true;
                break;
            }
            row_count += 1;
            bytes += tally.add(rows, row?);
        }
        let has_gaps = (rows.has_caption_gaps)();
        tally.is_partial |= has_gaps;
        if row_count >= table.world().scheduler.search_limit(UNSTORED_ROWS_MAX) as u64
            && !is_outdated_view
            && !has_gaps
            && let Err(error) = table.hub().retired().store_tally(table.id, &tally)
        {
            tracing::debug!(job = %table.id, %error, "failed to store the summary of a job's tasks");
        }
        Ok(tally)
    }

    /// Returns whether this stored summary is still valid for a state with this `basis`, so that only newer results
    /// have to be added. It is not, for example, after a recovery, or if an agent behind the counted results has been
    /// found wrong.
    fn holds_on(&self, basis: &Basis, rows: Rows<'_>) -> bool {
        let own = &self.basis;
        let mut judged = own.verdicts.keys().chain(basis.verdicts.keys());
        let is_unchanged =
            |agent| own.verdicts.get(agent) == basis.verdicts.get(agent) || !self.contributors.contains(agent);
        // Another request may have stored the tally of a later state, which will do if it has no later rows.
        let shows_last_row = || {
            let last = rows.by_completion(self.last_sequence..self.last_sequence + 1, false);
            last.is_ok_and(|mut last| last.next().is_some())
        };
        (own.incarnation, own.withholds_results) == (basis.incarnation, basis.withholds_results)
            && judged.all(is_unchanged)
            && (own.index <= basis.index || shows_last_row())
    }

    /// Returns whether [`Tally::failed`] has every task that has failed.
    pub fn lists_all_failures(&self) -> bool {
        self.failed.len() < FAILED_MAX
    }

    /// Adds one finished task to the summary, and returns the size in bytes of the result and the fields that were
    /// read.
    fn add(&mut self, rows: Rows<'_>, row: TaskRow) -> usize {
        self.last_sequence = row.sequence;
        self.contributors.extend(row.contributors());
        if let Some(assurance) = assurance::of(rows.table, &row) {
            *self.by_assurance.entry(assurance).or_insert(0) += 1;
        }
        if let Some(failure) = bodies::task_failure(&row) {
            self.add_failure(row.task, &failure);
        }
        let has_succeeded = row.has_succeeded;
        let entry = Entry::from(row);
        if rows.state(&entry) == TaskState::Failed {
            keep_lowest(&mut self.failed, entry.task, FAILED_MAX);
        }
        let discarded = entry.result().unwrap_or_default().discarded;
        if !discarded.is_empty() {
            self.discards.add(entry.task, has_succeeded, discarded.names.len());
        }
        let mut bytes = entry.result_bytes().len();
        for (position, (name, value)) in rows.fields(&entry).into_iter().enumerate() {
            bytes += name.len() + value.as_str().map_or(0, str::len);
            self.add_field(name, &value, (entry.task, position));
        }
        bytes
    }

    fn add_failure(&mut self, task: ShardIndex, failure: &TaskFailure) {
        let mut key = group_key(failure);
        if self.groups.len() >= EXCEPTION_GROUPS_MAX && !self.groups.contains_key(&key) {
            key = (failure.cause, failure.exit_code, failure.signal, None);
        }
        let group = self.groups.entry(key).or_default();
        group.count += 1;
        keep_lowest(&mut group.examples, task, EXAMPLES_MAX);
    }

    fn add_field(&mut self, name: String, value: &Value, place: (ShardIndex, usize)) {
        if self.fields.len() == FIELDS_MAX && !self.fields.contains_key(&name) {
            self.has_more_fields = true;
            return;
        }
        let field = self.fields.entry(name).or_insert(Field { first_use: place, is_numeric: None });
        field.first_use = field.first_use.min(place);
        if *value != Value::Null {
            field.is_numeric =
                Some(field.is_numeric != Some(false) && forge_tasks::command::number_of_field(value).is_some());
        }
    }
}

impl Discards {
    fn add(&mut self, task: ShardIndex, has_succeeded: bool, name_count: usize) {
        self.task_count += 1;
        let candidate = (!has_succeeded, task);
        self.example = Some(self.example.map_or(candidate, |example| example.min(candidate)));
        if has_succeeded {
            *self.successes_by_length.entry(name_count).or_default() += 1;
        }
    }
}

/// Keeps the stored summaries of large jobs' tasks up to date, so that even the first request for a summary is quick.
/// Runs until dropped.
pub async fn refresh(hub: Hub, blobs: BlobStore, budget: Budget) {
    // The large jobs of the state, with their number of finished tasks at the last refresh.
    let mut refreshed: BTreeMap<JobId, u64> = BTreeMap::new();
    loop {
        tokio::time::sleep(REFRESH_INTERVAL).await;
        let counts: BTreeMap<JobId, u64> = hub.read(|world| {
            let large = world.jobs.iter().filter(|(_, job)| job.has_tasks() && job.shard_count >= LARGE_JOB_TASKS_MIN);
            large.map(|(id, job)| (id, if lists_rows(job) { job.folded_count } else { 0 })).collect()
        });
        // A job that has left the state since the last round gets one more refresh.
        let mut due = Vec::from_iter(refreshed.extract_if(.., |id, _| !counts.contains_key(id)).map(|(id, _)| id));
        for (id, count) in counts {
            let last_count = refreshed.entry(id).or_default();
            if count >= LARGE_JOB_TASKS_MIN.max(*last_count + UNSTORED_ROWS_MAX as u64) {
                *last_count = count;
                due.push(id);
            }
        }
        for id in due {
            if let Err(problem) = refresh_job(&hub, &blobs, &budget, id).await {
                tracing::debug!(job = %id, detail = problem.detail, "failed to update the summary of a job's tasks");
            }
        }
    }
}

/// Adds a job's newly finished tasks to its stored summary. The work waits in the queue of the job's project, like a
/// request.
async fn refresh_job(hub: &Hub, blobs: &BlobStore, budget: &Budget, id: JobId) -> Result<(), Problem> {
    let Some(job) = Snapshot::present(hub).job(id)? else { return Ok(()) };
    let table = TaskTable::of(&job)?;
    let requester = Requester {
        hub: hub.clone(),
        blobs: blobs.clone(),
        budget: budget.clone(),
        key: table.job.by.key.unwrap_or_default(),
        user: None,
        deadline: Instant::now() + REFRESH_TIMEOUT,
    };
    table.query(&requester, |rows| Tally::of(rows).map(drop)).await
}
