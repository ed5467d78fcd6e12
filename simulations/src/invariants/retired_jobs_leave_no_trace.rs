//! Only a finished job retires, no later event changes it, and the state no longer mentions it.
//!
//! The state is searched as text, so that an index which is added later is covered too. There are five exceptions:
//! a retired job's output blobs are counted under its ID until it and the jobs that reuse it are deleted, an unfinished
//! job names its dependencies, an agent's chain keeps even its rejected results until the agent has signed them,
//! operators see the last few jobs that have set an agent aside, and an order to stop a task names the job for which it
//! was given until that task has stopped.

use super::{Invariant, Observation, ensure};
use crate::lifecycles::{Lifecycles, job_of};
use forge_event::{Event, EventIndex, JobChange, JobId};
use forge_hub::handle::committed;
use forge_projections::World;

/// Number of batches between two searches.
const SEARCH_EVERY: u64 = 128;
/// The beginnings of fields that may name a retired job, because their size does not depend on the number of jobs: the
/// highest retired id, a dependency in a submission or a failure, the last job and the range of jobs
/// that an agent has worked on, and the evidence for its trust level, for a review of its earnings and for its
/// outvoting. An order to stop a task ends with that task's lease.
const FIXED_SIZE_FIELDS: [&str; 10] = [
    "last_job: Some(",
    "retired_max: Some(",
    "Dependency { job: ",
    "DependencyDeleted(",
    "code: UnknownJob",
    "jobs: Some((",
    "evidence: Some((",
    "Review { amount: ",
    "Outvoted { job: ",
    "PreemptionOrder { agent: ",
];
/// Maximum distance between the beginning of one of the `FIXED_SIZE_FIELDS` and a job ID in it.
const FIELD_BYTES_MAX: usize = 80;
/// The texts before the IDs of the job that a retry repeats, and of one that saved a checkpoint. A retry may name those
/// jobs until it retires itself.
const RETRY_SOURCES: [&str; 2] = ["(\"retry-of\", \"", ", source: "];

#[derive(Default)]
pub struct RetiredJobsLeaveNoTrace(Lifecycles);

impl Invariant for RetiredJobsLeaveNoTrace {
    fn name(&self) -> &'static str {
        "retired_jobs_leave_no_trace"
    }

    fn observe(&mut self, observation: &Observation<'_>) -> Result<(), String> {
        match observation {
            Observation::Committed { batch, world, .. } => {
                self.0.apply(&batch.batch);
                batch.batch.events().try_for_each(|(index, event)| self.check_event(index, event))?;
                if world.head.batches.is_multiple_of(SEARCH_EVERY) { self.search(world) } else { Ok(()) }
            }
            Observation::End { world } => self.search(world),
            _ => Ok(()),
        }
    }
}

impl RetiredJobsLeaveNoTrace {
    fn check_event(&self, index: EventIndex, event: &Event) -> Result<(), String> {
        let Some((id, job)) = job_of(event).and_then(|id| self.0.jobs.get_key_value(&id)) else { return Ok(()) };
        match event {
            Event::JobRetired(_) => ensure(job.end.is_some(), || format!("{id} retired before it finished")),
            Event::JobChanged(e) if e.changes.iter().all(JobChange::is_descriptive) => Ok(()),
            // A result that arrives this late is still recorded, to keep its agent's chain of results intact.
            Event::JobDeleted(_) | Event::ResultReceived(_) | Event::ResultRejected(_) => Ok(()),
            _ => ensure(job.retired.is_none_or(|retired| index < retired), || {
                format!("event {index} is about a job that has retired: {event:?}")
            }),
        }
    }

    fn search(&self, world: &World) -> Result<(), String> {
        // Decoding a snapshot leaves out caches and the scratch space of the last batch.
        let mut snapshot = Vec::new();
        committed::encode(world, &mut snapshot).map_err(|error| error.to_string())?;
        let mut world = committed::decode(&mut snapshot.as_slice()).map_err(|error| error.to_string())?;
        let tenants = std::mem::take(&mut world.tenants);
        let exists = |id: JobId| self.0.jobs.get(&id).is_some_and(|job| job.deleted.is_none());
        let has_blobs = |id: JobId| exists(id) || tenants.blobs().of_tasks().referrers(id).any(exists);
        let chains = format!("{:?}", world.aggregation.chains());
        let mut rest = format!("{world:?}").replace(&chains, "");
        for (agent, _) in world.agents.iter() {
            rest = rest.replacen(&format!("{:?}", world.scheduler.track_records().excluded_by(agent)), "[]", 1);
        }
        let unfinished = self.0.jobs.values().filter(|job| job.end.is_none());
        let dependencies = Vec::from_iter(unfinished.flat_map(|job| &job.submitted.after).map(|after| after.job));
        for (text, may_have_retired) in [(rest, false), (format!("{tenants:?}"), true)] {
            for (at, id) in job_ids(&text) {
                let Some(job) = self.0.jobs.get(&id) else { continue };
                let before = |bytes: usize| &text[text.floor_char_boundary(at.saturating_sub(bytes))..at];
                let is_exempt = may_have_retired && has_blobs(id)
                    || dependencies.contains(&id)
                    || RETRY_SOURCES.iter().any(|source| text[..at].ends_with(source))
                    || FIXED_SIZE_FIELDS.iter().any(|field| before(FIELD_BYTES_MAX).contains(field));
                ensure(job.retired.is_none() || is_exempt, || {
                    let before = before(300);
                    format!("after batch {} the state still has {id}, after `{before}`", world.head.batches)
                })?;
            }
        }
        Ok(())
    }
}

/// Returns the job ids in a text, with their offsets.
fn job_ids(text: &str) -> impl Iterator<Item = (usize, JobId)> {
    text.match_indices('j').filter_map(|(at, _)| {
        let digits = text[at + 1..].split(|c: char| !c.is_ascii_digit()).next()?;
        Some((at, JobId(digits.parse().ok()?)))
    })
}
