//! Adds tasks to an open job, which is a job that accepts more tasks after it has been submitted. A repeated request
//! needs no idempotency key: it is recognised by the number of its first task and by its `RequestOrigin`.

use super::inputs::Validated;
use super::references::invalid;
use super::{Submitter, pickles, variables};
use crate::budget::Meter;
use crate::handle::Hub;
use crate::planner::{lineage, plan_tasks};
use crate::records::blobs::{blob_problem, bytes_of};
use crate::records::tasks::StoredTasks;
use crate::records::{self, FoundJob};
use crate::storage::blobs::{Owner, View};
use forge_api::change::{AddTasksRequest, AddedTasks};
use forge_api::{Code, Problem};
use forge_event::limits::LISTED_INPUTS_MAX;
use forge_event::{
    Digest, EffectFailure, EventIndex, FailureCode, JobId, JobInputsListed, JobSubmitted, ShardIndex, TasksAdded,
};
use forge_projections::jobs::spec_patch;
use forge_projections::{Command, Rejection};

/// Tasks that have been added to a job.
pub struct Added {
    pub tasks: AddedTasks,
    /// The index of the `tasks.added` event.
    pub index: EventIndex,
    /// Whether the request is a repeat, and the tasks were added when it was first sent.
    pub is_repeat: bool,
}

impl Submitter<'_> {
    /// Adds tasks to the open job `id`, whose submission is `job`.
    ///
    /// # Errors
    /// 409 if the job accepts no tasks, or if `wanted.first` is not the number of its next task. Otherwise, as for
    /// [`Submitter::submit`].
    pub async fn add(mut self, id: JobId, job: &JobSubmitted, wanted: &AddTasksRequest) -> Result<Added, Problem> {
        self.origin.idempotency = None;
        if let Some(added) = self.earlier_addition(id, wanted.first).await? {
            return Ok(added);
        }
        let draft = self.draft(job.project, &wanted.as_submission(job))?;
        self.catch_up(&draft).await?;
        let mut validated = self.validate(draft, Some(id)).await?;
        variables::hide(&self, &mut validated).await?;
        let mut pickles = pickles::take(&self, &mut validated)?;
        // Recording a blob keeps it for one more job. If this job has it already, the blob would outlive the job.
        self.requester.hub.read(|world| {
            pickles.retain(|pickle| !world.tenants.blobs().is_referenced_by(job.project, &pickle.blob.digest, id));
        });
        pickles::store(&self, pickles).await?;
        let fact = self.plan_addition(id, job, wanted.first, validated).await?;

        let tasks = AddedTasks { first: fact.first, count: fact.count };
        match self.requester.commit_as(self.origin, fact).await {
            Ok(committed) => Ok(Added { tasks, index: committed.index, is_repeat: false }),
            // Another request has taken the task number, and it may be a copy of this one.
            Err(rejected) if rejected.code == Code::InvalidTransition => {
                self.requester.barrier().await?;
                self.earlier_addition(id, wanted.first).await?.ok_or(rejected)
            }
            Err(problem) => Err(problem),
        }
    }

    /// If this request is a repeat, returns the tasks that it added the first time. Returns `None` if the request is
    /// new and may add its tasks starting at number `first`, and an error if it may not.
    async fn earlier_addition(&self, id: JobId, first: ShardIndex) -> Result<Option<Added>, Problem> {
        let hub = self.requester.hub.clone();
        let found = records::find_job(&hub, id, |FoundJob { record, .. }| {
            (record.project(), record.shard_count, record.require_room_for_tasks())
        })?;
        let (project, next, room_check) = found.ok_or_else(|| Problem::not_found(format!("job {id}")))?;
        if u64::from(first) < next {
            let look_up = move |_: &Meter| StoredTasks::read(&hub, id, |stored| stored.addition(id, first));
            if let Some(addition) = self.requester.run(Some(project), look_up).await?.map_err(blob_problem)?
                && addition.by == self.origin
            {
                let tasks = AddedTasks { first, count: addition.tasks.count() as u32 };
                return Ok(Some(Added { tasks, index: addition.recorded, is_repeat: true }));
            }
        }
        room_check?;
        if u64::from(first) != next {
            return Err(Rejection::NotNextTask { first, next }.into());
        }
        Ok(None)
    }

    /// Plans the new tasks, and records that the job references the input files in their manifest, so that the files
    /// are kept. Returns the fact that adds the tasks.
    async fn plan_addition(
        &self,
        id: JobId,
        job: &JobSubmitted,
        first: ShardIndex,
        validated: Validated,
    ) -> Result<TasksAdded, Problem> {
        let Validated { adapter, mut fact, listed, .. } = validated;
        let adapter = adapter.tasks().expect("only jobs with tasks are open");
        let spec_patch = spec_patch(&job.spec, &fact.spec);
        fact.after.clone_from(&job.after);
        let hub = self.requester.hub.clone();
        let work = move |view: View<'_>, meter: &Meter| {
            let plan = plan_tasks(&hub, adapter, &fact, &meter.watch(&view)).map_err(planning_problem)?;
            let lineage = lineage::of_inputs(&hub, &fact).map_err(planning_problem)?;
            let job = Owner::KeptBy(fact.project, id);
            let mut inputs = new_to(&hub, job, &fact.inputs)?;
            // Reference a private blob again even if the job already has it, because that releases the pin that kept
            // the blob for this request. Skip it only if the project has no record of it any more, and just this job
            // still has it.
            inputs.retain(|digest| {
                hub.read(|world| world.tenants.blobs().get(fact.project, digest).is_some())
                    || view.bytes_for(Owner::PrivateTo(id), digest).is_err()
            });
            Ok((plan, lineage, inputs, new_to(&hub, job, &listed)?))
        };
        let (plan, lineage, inputs, listed) = self.requester.run_with_blobs(job.project, Some(id), work).await?;
        for fact in lineage::facts(&self.requester.hub, id, &lineage) {
            self.requester.command(Command::Fact(fact.into())).await?;
        }
        for digests in listed.chunks(LISTED_INPUTS_MAX) {
            let fact = JobInputsListed { job: id, digests: digests.into(), is_complete: false };
            self.requester.command(Command::Fact(fact.into())).await?;
        }
        Ok(TasksAdded { job: id, first, count: plan.shard_count as u32, spec_patch, inputs, plan_body: plan.body })
    }
}

/// Returns the blobs that an owner does not have yet.
fn new_to<'d>(hub: &Hub, owner: Owner, digests: impl IntoIterator<Item = &'d Digest>) -> Result<Vec<Digest>, Problem> {
    let mut new = Vec::new();
    for digest in digests {
        if bytes_of(hub, owner, digest)?.is_none() {
            new.push(*digest);
        }
    }
    Ok(new)
}

fn planning_problem(failure: EffectFailure) -> Problem {
    let (code, detail) = match failure {
        EffectFailure::Reported(reported) => (FailureCode::BadInput, reported.text),
        _ => (FailureCode::JobUnreadable, "the files of the job's dependencies cannot be read".into()),
    };
    invalid("/spec", code.name(), detail, None)
}
