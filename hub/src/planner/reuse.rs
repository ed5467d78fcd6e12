//! Compares a job's tasks with those of the job that it reuses, and records the results that still apply.
//!
//! Every try arrives at the same parts, and the rules ignore those that they have already.

use super::effect::Context;
use super::inputs::commit;
use crate::blocking::block_on;
use crate::handle::retired::Reader;
use crate::job_files::{FinishedJob, unreadable};
use crate::storage::blobs::{Owner, View};
use forge_adapters::command::reuse::{Change, Planned};
use forge_adapters::command::{TaskResult, TreeEntry};
use forge_event::*;
use forge_projections::adapter::{Fault, MemoryCause, Plan};
use forge_projections::jobs::Job;
use forge_projections::{Rejection, RowOutcome};
use std::collections::{BTreeMap, BTreeSet};

/// Maximum number of tasks in either job. The comparison has to end within the time limit of an effect.
const TASKS_MAX: u64 = 1_000_000;
/// A part is committed before it would exceed this size.
const PART_BYTES_MAX: usize = 48 << 10;
/// Upper bounds on the size of an entry in a part without its result, and in one of the sets in memory.
const ENTRY_BYTES_MAX: usize = 48;
const SET_ENTRY_BYTES: u64 = 80;
const REUSE: MemoryCause = MemoryCause { pointer: "/after", fix: "split the job, or run all of its tasks" };

/// Does nothing unless the job reuses a dependency.
///
/// # Errors
/// A failure that becomes the job's `error`.
pub fn record(context: Context<'_>, id: JobId, plan: &Plan) -> Result<(), EffectFailure> {
    let known =
        context.hub.read(|world| world.jobs.get(id).and_then(|job| Some((job.reused_dependency()?, job.clone()))));
    let Some((from, job)) = known else { return Ok(()) };
    let earlier = FinishedJob::read(context.hub, from)?.ok_or(EffectFailure::DependencyDeleted(from))?.job;
    if !is_comparable(&job, &earlier) || plan.shard_count.max(earlier.shard_count) > TASKS_MAX {
        let detail = format!(
            "cannot reuse {from}: both jobs must be commands of the same version, with at most {TASKS_MAX} tasks"
        );
        return Err(Fault::new(FailureCode::BadInput, detail).into());
    }
    context.meter.hold(earlier.shard_count * SET_ENTRY_BYTES, REUSE)?;
    context.meter.hold(Planned::memory_bytes(&plan.body), REUSE)?;
    let new = load(context, id, &job, &plan.body)?;
    let mut comparison = Comparison { context, job, from, new, earlier: BTreeMap::new(), unpaired: BTreeSet::new() };
    comparison.index()?;
    let mut parts =
        Parts { context, next: TasksReused { job: id, ..TasksReused::default() }, bytes: 0, blobs: BTreeSet::new() };
    let recorded = context.hub.retired().scan(|reader| Ok(comparison.run(reader, &mut parts)));
    Ok(recorded.map_err(|error| unreadable(from, &error))??)
}

fn is_comparable(job: &Job, earlier: &Job) -> bool {
    (&job.submitted.kind, job.submitted.adapter_version) == (&earlier.submitted.kind, earlier.submitted.adapter_version)
}

fn load(context: Context<'_>, id: JobId, job: &Job, plan: &[u8]) -> Result<Planned, Fault> {
    let mut view = View::new(context.store, context.runtime.clone(), context.meter.stop(), job.project(), Some(id));
    view.owner = Owner::TasksOf(job.project(), id);
    Planned::load(plan, &job.submitted.requirements, &view)
}

struct Comparison<'a> {
    context: Context<'a>,
    job: Job,
    from: JobId,
    new: Planned,
    /// The plans of the earlier job and of those that it has retried, each with what has changed for all of its tasks.
    earlier: BTreeMap<JobId, Vec<(Planned, Option<Change>)>>,
    /// The earlier tasks by their identity. Each is paired only once, so that replicates stay distinct.
    unpaired: BTreeSet<(Digest, ShardIndex)>,
}

impl Comparison<'_> {
    fn index(&mut self) -> Result<(), Fault> {
        self.load_earlier(self.from)?;
        for (planned, _) in &self.earlier[&self.from] {
            for task in planned.tasks.clone() {
                self.context.blobs.ensure_wanted()?;
                self.unpaired.insert((planned.identity(task, self.context.blobs)?, task));
            }
        }
        Ok(())
    }

    fn load_earlier(&mut self, id: JobId) -> Result<(), Fault> {
        let mut plans = Vec::new();
        if let Some(FinishedJob { job, .. }) = FinishedJob::read(self.context.hub, id)? {
            let mut next = job.stages.first().map(|stage| (stage.plan_body.clone(), stage.submitter));
            while let Some((plan, submitter)) = next {
                self.context.blobs.ensure_wanted()?;
                self.context.meter.hold(Planned::memory_bytes(&plan), REUSE)?;
                let planned = load(self.context, id, &job, &plan)?;
                let addition = self.context.hub.retired().scan(|reader| reader.addition(id, planned.tasks.end));
                next = addition.map_err(|error| unreadable(id, &error))?.map(|added| (added.plan_body, added.by.key));
                // A comparison would let a colleague test guesses of the values.
                let is_private = planned.has_variables() && submitter != self.job.by.key;
                let change =
                    if is_private { Some((TaskChange::Unknown, None)) } else { self.new.shared_change(&planned) };
                plans.push((planned, change));
            }
        }
        self.earlier.insert(id, plans);
        Ok(())
    }

    fn run(&mut self, reader: &Reader, parts: &mut Parts<'_>) -> Result<(), Fault> {
        let mut reused = Runs::default();
        let mut changes = Vec::new();
        for task in self.new.tasks.clone() {
            self.context.blobs.ensure_wanted()?;
            match self.compare(task, reader)? {
                Err(_) if self.job.reused.tasks.contains(task) => {
                    return Err(Fault::new(
                        FailureCode::JobUnreadable,
                        format!("a job that {} has retried was deleted during the comparison", self.from),
                    ));
                }
                Ok(_) if reused.0.len() == TasksReused::RUNS_MAX && !reused.contains(task - 1) => {
                    count(&mut changes, task, (TaskChange::Scattered, None))
                }
                Ok(found) => {
                    reused.push(task);
                    parts.add(found)?;
                }
                Err(change) => count(&mut changes, task, change),
            }
        }
        parts.make_room(forge_adapters::encoding::encode(&changes).len())?;
        parts.next.changes = changes;
        parts.commit()
    }

    fn compare(&mut self, task: ShardIndex, reader: &Reader) -> Result<Result<ReusedTask, Change>, Fault> {
        let blobs = self.context.blobs;
        let runs = |change| Ok(Err((change, None)));
        let identity = self.new.identity(task, blobs)?;
        let Some(&(_, shard)) = self.unpaired.range((identity, 0)..=(identity, ShardIndex::MAX)).next() else {
            return runs(TaskChange::New);
        };
        self.unpaired.remove(&(identity, shard));
        let row = reader
            .row(self.from, shard)
            .map_err(|error| unreadable(self.from, &error))?
            .filter(|row| row.has_succeeded);
        let Some((row, RowOutcome::Result(result))) = row.as_ref().map(|row| (row, &row.outcome)) else {
            return runs(TaskChange::NotSucceeded);
        };
        // A retry keeps the rows of the original, even if it has replaced their inputs.
        if !self.earlier.contains_key(&row.job) {
            self.load_earlier(row.job)?;
        }
        let change = match self.earlier[&row.job].iter().find(|(planned, _)| planned.tasks.contains(&shard)) {
            None => return runs(TaskChange::Unknown),
            Some((planned, None)) => self.new.task_change(task, planned, shard, blobs)?,
            Some((_, shared)) => shared.clone(),
        };
        let from = LeaseId { job: row.job, shard, attempt: row.attempt };
        match change {
            Some(change) => Ok(Err(change)),
            None => Ok(Ok(ReusedTask { task, from, agent: row.agent, result: result.to_vec() })),
        }
    }
}

/// Adds a task to those with the same change. Half of the list is kept for the changes that have no path.
fn count(changes: &mut Vec<ChangedTasks>, task: ShardIndex, (change, mut path): Change) {
    if changes.len() >= TasksReused::CHANGES_MAX / 2 && changes.iter().all(|known| known.path != path) {
        path = None;
    }
    let Some(known) = changes.iter_mut().find(|known| (known.change, &known.path) == (change, &path)) else {
        return changes.push(ChangedTasks { change, path, count: 1, tasks: Runs::one(task) });
    };
    known.count += 1;
    if known.tasks.0.len() < TasksReused::CHANGES_MAX {
        known.tasks.push(task);
    }
}

/// Divides the reused tasks and their blobs into events.
struct Parts<'a> {
    context: Context<'a>,
    next: TasksReused,
    /// An upper bound on the size of `next`.
    bytes: usize,
    /// Those of all parts. Small tasks share them.
    blobs: BTreeSet<Digest>,
}

impl Parts<'_> {
    fn add(&mut self, task: ReusedTask) -> Result<(), Fault> {
        let result = TaskResult::decode(&task.result).unwrap_or_default();
        let outputs = result.outputs.clone().load(self.context.blobs)?;
        for digest in result.slices().chain(outputs.iter().filter_map(TreeEntry::stored)).map(|slice| slice.digest) {
            if self.blobs.insert(digest) {
                self.context.blobs.reserve((self.blobs.len() as u64 * SET_ENTRY_BYTES).next_power_of_two(), REUSE)?;
                self.make_room(ENTRY_BYTES_MAX)?;
                self.next.blobs.push((digest, self.context.blobs.bytes(&digest)?));
            }
        }
        self.make_room(ENTRY_BYTES_MAX + task.result.len())?;
        self.next.tasks.push(task);
        Ok(())
    }

    fn make_room(&mut self, bytes: usize) -> Result<(), Fault> {
        if self.bytes + bytes > PART_BYTES_MAX {
            self.commit()?;
        }
        self.bytes += bytes;
        Ok(())
    }

    fn commit(&mut self) -> Result<(), Fault> {
        let TasksReused { job, part, .. } = &self.next;
        let Context { hub, meter, runtime, blobs, .. } = self.context;
        let job = *job;
        let part = *part;
        let fact = std::mem::replace(&mut self.next, TasksReused { job, part: part + 1, ..TasksReused::default() });
        self.bytes = 0;
        match block_on(runtime, meter.stop().run_until_cancelled(commit(hub, fact.into()))) {
            // The part has been committed before, or the job has ended.
            None | Some(Ok(()) | Err(Rejection::EffectNotCurrent(_))) => blobs.ensure_wanted(),
            Some(Err(Rejection::QuotaExceeded { detail })) => Err(Fault::new(FailureCode::BlobQuotaExceeded, detail)),
            Some(Err(rejection)) => Err(Fault::new(FailureCode::JobUnreadable, rejection.to_string())),
        }
    }
}
