//! Builds the parts of a receipt, the hub's signed statement about a job, that can be derived from the state. A node
//! uses this code to issue a receipt, and an auditor uses it to check one.

use forge_api::receipt::{About, JobFacts, LogHead, Machines, Receipt, hide_private_fields};
use forge_api::submit;
use forge_event::{Credits, Head, JobId, Requirements};
use forge_projections::World;
use forge_projections::jobs::{Independence, Job, JobState};

/// The fields of a submission that determine the job's results, and that a receipt therefore includes. Clients can
/// change most of the other fields later.
const QUESTION_FIELDS: [&str; 4] = ["kind", "spec", "after", "verify"];

/// Builds a receipt for the facts in `about`, which are true as of the log position `head`. The time and index of issue
/// are taken from `world`.
pub fn receipt(world: &World, head: Head, about: About) -> Receipt {
    Receipt {
        cluster: world.genesis.hex(),
        log: LogHead { index: head.events, hash: head.digest },
        issued_index: world.head.events,
        issued_at: world.at.to_string(),
        about,
    }
}

/// Returns what a receipt states about a job, or `None` if the job has not finished.
pub fn job_facts(id: JobId, job: &Job, world: &World) -> Option<JobFacts> {
    let ended_at = job.ended_at?;
    let mut request = submit::request_of(&job.submitted);
    request.retain(|name, _| QUESTION_FIELDS.contains(&name.as_str()));
    hide_private_fields(&mut request);
    let checks = world.verification.of_job(id);
    let has_succeeded = job.state == JobState::Succeeded;
    let reused_from = job.reused_dependency().filter(|_| job.reused_task_count() > 0).map(|(earlier, _)| earlier);
    let resumed_from = job.resumed_dependency().filter(|_| !job.reused.checkpoints.is_empty());
    let submitted_count = job.stages.first().map_or(0, |stage| stage.shards.count());
    Some(JobFacts {
        id: id.to_string(),
        project: job.project().to_string(),
        request,
        state: job.state,
        created_at: job.created_at.to_string(),
        ended_at: ended_at.to_string(),
        result: job.result.as_ref().map(|result| result.digest),
        total: job.shard_count,
        confirmed: if job.has_tasks() { job.confirmed_task_count() } else { checks.confirmed_count },
        succeeded: job.tasks().map(|tasks| tasks.counts.succeeded),
        added: if job.additions().is_some() { job.shard_count - submitted_count } else { 0 },
        earlier_job: reused_from.or(resumed_from).map(|earlier| earlier.to_string()),
        assurance: if has_succeeded { checks.assurance(job).0 } else { "none" }.into(),
        credits: job.ending.as_ref().map_or(Credits(job.charged), |ending| ending.charged).to_string(),
        machines: Some(Machines {
            chosen_by: choice_of_machines(&job.submitted.requirements),
            single_provider: match job.task_verification() {
                Some(verification) => verification.independence != Independence::Provider,
                None => checks.is_unconfirmed,
            },
        }),
    })
}

/// Lists, as `name=value`, the job's requirements that could be used to pick particular machines: CPU class, GPU,
/// regions and software. Amounts of CPUs, memory and disk space are left out.
fn choice_of_machines(requirements: &Requirements) -> Vec<String> {
    let Requirements { cpu_class, gpu, regions, software, .. } = requirements;
    let fields =
        [("cpu_class", cpu_class.as_slice()), ("gpu", gpu.as_slice()), ("region", regions), ("software", software)];
    fields.into_iter().flat_map(|(name, values)| values.iter().map(move |value| format!("{name}={value}"))).collect()
}
