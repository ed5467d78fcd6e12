//! Builds the response body that says which of a job's tasks were verified, and with what outcome.

use forge_api::readable::{counted, grouped};
use forge_api::set_aside::NamedAgent;
use forge_api::task_verification::{Independence, TaskVerification};
use forge_event::JobId;
use forge_projections::World;
use forge_projections::jobs::{self, CheckCounts, Job};

/// Describes the verification of a job's tasks, or returns `None` if it has none.
pub(super) fn of_tasks(id: JobId, job: &Job, world: &World) -> Option<TaskVerification> {
    let state = job.task_verification()?;
    let independence = match state.independence {
        jobs::Independence::Provider => Independence::Provider,
        jobs::Independence::Machine => Independence::Machine,
        jobs::Independence::Run => Independence::Run,
    };
    let outvoted = outvoted(state);
    let mut phrases = vec![coverage(id, job, world, independence)];
    phrases.extend(caveats(job, state));
    phrases.extend(
        outvoted.iter().map(|machine| format!("{machine} was outvoted by machines that agreed on another result")),
    );
    Some(TaskVerification {
        summary: Some(phrases.join("; ")),
        independence: if job.funding.is_some() { Some(independence) } else { None },
        outvoted,
        withheld: job.withholds_results(),
    })
}

/// Returns the machines whose results a majority contradicted. A machine is left out if that majority had another class
/// of CPU, because the difference may not be its fault.
fn outvoted(state: &jobs::TaskVerification) -> Vec<NamedAgent> {
    let mut machines = Vec::new();
    for agent in &state.outvoted {
        let mut results = state.disputes.iter().flat_map(|dispute| &dispute.results);
        let lost = results.find(|result| result.agent == *agent && result.is_outvoted);
        if lost.is_none_or(|result| !result.is_blameless) {
            let host = lost.map(|result| result.host.clone()).unwrap_or_default();
            machines.push(NamedAgent { agent: agent.to_string(), host });
        }
    }
    machines
}

fn coverage(id: JobId, job: &Job, world: &World, independence: Independence) -> String {
    if job.ended.is_none() {
        return "results appear once the whole job has been verified".into();
    }
    if job.withholds_results() {
        return "results withheld: the job ended before they were verified".into();
    }
    // For a job that was imported from an earlier release, only the count of its spot checks is known.
    let confirmed = job.confirmed_task_count().max(world.verification.of_job(id).confirmed_count);
    let total = job.shard_count - job.skipped_count();
    let has_only_failures = confirmed > 0 && job.task_counts().succeeded == 0;
    let noun = if has_only_failures { "failed task" } else { "task" };
    format!("{} of {} confirmed by another {independence}", grouped(confirmed), counted(total, noun))
}

fn caveats(job: &Job, state: &jobs::TaskVerification) -> Vec<String> {
    let CheckCounts { disputed, skipped, empty, .. } = state.counts;
    let mut phrases = Vec::new();
    if disputed > 0 {
        phrases.push(format!("{} disputed", grouped(disputed)));
    }
    if skipped > 0 {
        phrases.push(format!("{} skipped for lack of an independent machine", counted(skipped, "check")));
    }
    if empty > 0 {
        phrases.push(format!("{} produced nothing to compare", grouped(empty)));
    }
    let is_command = job.submitted.kind == forge_tasks::command::KIND;
    if is_command && job.tasks().is_some_and(|tasks| tasks.policy.is_stdout_a_log) {
        phrases.push("stdout not compared".into());
    }
    if state.has_mixed_classes {
        let classes = if job.uses_gpu() { "CPU classes or GPU models" } else { "CPU classes" };
        phrases.push(format!("results were compared across {classes}"));
    }
    for result in state.disputes.iter().flat_map(|dispute| &dispute.results).filter(|result| result.is_blameless) {
        let machine = NamedAgent { agent: result.agent.to_string(), host: result.host.clone() };
        phrases.push(format!("the results of {machine} differed from other machines', and were not used"));
    }
    phrases
}
