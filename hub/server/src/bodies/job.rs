//! Builds the REST response bodies for jobs, their progress and their results.

use forge_api::checkpoint::Resumption;
use forge_api::explain::Reason;
use forge_api::file::{InputFile, OCTET_STREAM};
use forge_api::job::{
    Job, JobCredits, JobError, JobResult, JobState, Progress, Recall, TaskProgress, Verification, WaitingReason,
};
use forge_api::remedy::{self, FailedJob, Suggestion};
use forge_api::running::{self, RunningShards};
use forge_api::set_aside::{NamedAgent, ProvisionalFailures};
use forge_api::{advice, submit, text};
use forge_event::{Credits, Digest, EventIndex, Failure, JobId, JobSubmitted, Timestamp};
use forge_projections::explain::{Explainer, Supplies, message};
use forge_projections::jobs::Job as JobRecord;
use forge_projections::ledger::Account;
use forge_projections::{Adapters, World};
use forge_spec::fields::duration;
use forge_spec::results::report::Summary;
use serde_json::{Map, Value};
use std::borrow::Cow;

/// Builds the job's current status.
pub fn job(
    id: JobId,
    job: &JobRecord,
    world: &World,
    adapters: &dyn Adapters,
    running: &RunningShards,
    now: Timestamp,
    supplies: &mut Supplies,
) -> Job {
    let submitted = Job::at_submission(id, &job.submitted, job.created_at);
    let escrow = world.ledger.balance(Account::JobEscrow(id));
    Job {
        project_name: Some(world.tenants[job.project()].name.clone()),
        owner: world.tenants.owner(job.by.key).map(String::from),
        owner_id: world.tenants.user_of(job.by.key).map(|user| user.to_string()),
        state: job.reported_state(),
        waiting_reason: waiting_reason(id, job, world, supplies),
        resumed: job
            .resumed_dependency()
            .map(|earlier| Resumption::new(earlier, job.reused.checkpoints.len() as u32, job.reused.undelivered_count)),
        waiting_for: job.awaited.iter().map(ToString::to_string).collect(),
        progress: progress(id, job, world, adapters, running, now),
        provisional_failures: provisional_failures(id, world),
        set_aside: job
            .excluded_agents()
            .iter()
            .map(|excluded| NamedAgent { agent: excluded.agent.to_string(), host: excluded.host.clone() })
            .collect(),
        verification: super::verification::of_tasks(id, job, world),
        open: job.accepts_tasks(),
        has_added_tasks: job.additions().is_some(),
        shard_resources: job.valid_stages().last().map(|(_, stage)| stage.demand.resources().into()),
        advice: reservation_advice(job).unwrap_or_default(),
        credits: JobCredits {
            escrow: text::signed_credits(escrow),
            spent: Credits(job.charged).to_string(),
            unlimited: world.is_unlimited(job.project()),
        },
        plan_digest: job.stages.first().map(|first| Digest::of(&first.plan_body).to_string()),
        result: result(id, job, world),
        error: job.error.as_ref().map(|failure| JobError {
            code: failure.code().name().into(),
            detail: message::of_job(id, failure) + &Explainer(world).note_on_restrictions(job),
            suggestions: remedies(id, job, adapters),
        }),
        recall: Explainer(world)
            .recall(id, job)
            .map(|(detail, remedy)| Recall { detail, suggestions: vec![remedy.into()] }),
        wrong_results: job.ended.map(|_| job.wrong_result_count),
        updated_index: last_change(job, world).0,
        ended_index: job.ended.map(|index| index.0),
        updated_at: job.updated_at.to_string(),
        ended_at: job.ended_at.map(|at| at.to_string()),
        ..submitted
    }
}

fn provisional_failures(id: JobId, world: &World) -> Option<ProvisionalFailures> {
    let failures = || world.scheduler.provisional_failures(id);
    let first = failures().min_by_key(|failure| failure.recorded)?;
    Some(ProvisionalFailures { count: failures().count() as u64, detail: super::task::attempt_failure(first)?.detail })
}

/// Adds the fields that only a job's detailed view has: `metadata`, `inputs` and `request`.
pub fn with_details(mut body: Job, id: JobId, job: &JobRecord, world: &World, adapters: &dyn Adapters) -> Job {
    let adapter = adapters.newest(&job.submitted.kind);
    let plans: Vec<&[u8]> = world.jobs[id].valid_stages().map(|(_, stage)| &*stage.plan_body).collect();
    body.metadata = adapter.map(|adapter| adapter.metadata(&job.submitted.spec, &plans));
    if job.additions().is_some()
        && let Some(metadata) = &mut body.metadata
    {
        // The adapter counts tasks from the job's plans, but the plans of tasks that were added to an open job leave
        // the state once those tasks finish. Replace its counts with the job's own total.
        for (name, count) in metadata.iter_mut() {
            if matches!(name.as_str(), "tasks" | "items") {
                *count = job.shard_count.into();
            }
        }
    }
    body.inputs = input_files(job, world);
    body.request = Some(submit::request_of(&current_submission(job)));
    body
}

/// Returns the submission for running a job again, with its current time limit. The job's stored spec is unchanged.
pub fn current_submission(job: &JobRecord) -> Cow<'_, JobSubmitted> {
    let mut submission = Cow::Borrowed(&*job.submitted);
    if let Some(limit) = job.tasks().and_then(|tasks| tasks.raised_time_limit)
        && let Ok(mut spec) = serde_json::from_slice::<Map<String, Value>>(&job.submitted.spec)
    {
        // The raised limit applies to all tasks, so it replaces any per-task limits from a parameter.
        spec.retain(|name, _| name != "time_limit_from");
        spec.insert("time_limit".into(), duration::show(limit).into());
        submission.to_mut().spec = Value::Object(spec).to_string().into_bytes();
    }
    submission
}

/// Returns the index of the last event that changed the job's status. That is either one of the job's own events, or a
/// later verdict against an agent that put the job's results in doubt.
pub fn last_change(job: &JobRecord, world: &World) -> EventIndex {
    job.updated.max(world.verification.recalled_at(job).unwrap_or(job.updated))
}

/// Counts a job's tasks. Returns `None` if its kind has none.
pub fn task_progress(job: &JobRecord) -> Option<TaskProgress> {
    job.tasks()?;
    let total = job.shard_count - job.skipped_count();
    let succeeded = job.task_counts().succeeded;
    let failed = job.task_counts().failed;
    // Once the job has ended, its unfinished tasks count as cancelled.
    let unfinished = if job.ended.is_some() { 0 } else { total - succeeded - failed - job.task_counts().cancelled };
    let running = job.running_count().min(unfinished);
    // This includes the tasks whose failure is provisional.
    let queued = unfinished - running;
    let cancelled = total - succeeded - failed - queued - running;
    Some(TaskProgress { total, queued, running, succeeded, failed, cancelled, reused: job.reused_task_count() })
}

/// Returns the number of shards that a new plan has replaced. The rules count them as done, but users do not.
fn discarded_count(job: &JobRecord) -> u64 {
    job.stages.iter().filter(|stage| stage.discarded).map(|stage| stage.shards.count()).sum()
}

/// Counts the shards of a built-in job in each state, using the same states as for tasks.
fn shard_progress(job: &JobRecord) -> TaskProgress {
    let total = job.shard_count - discarded_count(job);
    let succeeded = job.accepted_count.saturating_sub(discarded_count(job)).min(total);
    // A shard that fails for good ends the whole job, so at most one has failed.
    let failed = u64::from(matches!(job.error, Some(Failure::Attempts { .. } | Failure::TooManyRecalls)));
    let queued = job.queued_count();
    let running = job.running_count();
    let cancelled = total.saturating_sub(succeeded + failed + queued + running);
    TaskProgress { total, queued, running, succeeded, failed, cancelled, reused: 0 }
}

/// Suggests resource reservations for the next run, or returns `None` if the measurements are not representative.
fn reservation_advice(job: &JobRecord) -> Option<Vec<Suggestion>> {
    let tasks = job.tasks()?;
    let usage = tasks.usage;
    // A peak memory of 0 means that the agents could not measure the tasks, so there is no basis for advice.
    if job.ended.is_none() || usage.memory_bytes_max == 0 {
        return None;
    }
    let cpus_permille = usage.cpus_permille_max?;
    let is_partial = usage.count < job.shard_count;
    // Commands that are added to an open job each have their own resource requirements. No single suggestion would fit
    // all of them, so such a job gets none.
    let is_mixed = tasks.additions.is_some() && job.submitted.kind == forge_tasks::command::KIND;
    if is_partial || is_mixed || tasks.counts.failed >= tasks.counts.succeeded {
        return None;
    }
    let stage = job.stages.first()?;
    let reserved = stage.demand.resources();
    let time_limit = tasks.policy.metering.time_limit;
    // Give no advice if a task seems to have failed at its memory or time limit, because its real need is unknown. The
    // task's failure has a remedy of its own.
    let has_hit_limit = usage.memory_bytes_max >= reserved.memory_bytes || usage.duration_max >= time_limit;
    if has_hit_limit && tasks.counts.failed > 0 {
        return None;
    }
    // Skip any resource that the job sets separately for each task, in a column of its parameters. One suggested value
    // could not replace that column.
    let mut suggestions = Vec::new();
    if stage.needs.cpus.is_none() {
        suggestions.extend(advice::cpus(cpus_permille, reserved.cpus));
    }
    if stage.needs.memory_mib.is_none() {
        suggestions.extend(advice::memory(usage.memory_bytes_max, reserved.memory_bytes));
    }
    if stage.needs.time_limit_s.is_none() {
        suggestions.extend(advice::time(usage.duration_max, time_limit));
    }
    Some(suggestions)
}

/// Returns the suggested fixes for a failed job, or an empty list if the job has not failed.
pub fn remedies(id: JobId, job: &JobRecord, adapters: &dyn Adapters) -> Vec<Suggestion> {
    let Some(failure) = &job.error else { return Vec::new() };
    let failed = FailedJob {
        submitted: &job.submitted,
        has_added_tasks: job.additions().is_some(),
        has_succeeded_tasks: job.task_counts().succeeded > 0,
        memory_bytes_of: &|shard| job.demand(shard).resources().memory_bytes,
    };
    remedy::of_job(id, failure, &failed, adapters)
}

fn progress(
    id: JobId,
    job: &JobRecord,
    world: &World,
    adapters: &dyn Adapters,
    running: &RunningShards,
    now: Timestamp,
) -> Progress {
    let TaskProgress { total, queued, running: running_count, succeeded, failed, cancelled, reused } =
        task_progress(job).unwrap_or_else(|| shard_progress(job));
    Progress {
        total,
        queued,
        running: running_count,
        succeeded,
        failed,
        cancelled,
        reused,
        failed_attempts: job.failed_attempt_count,
        percent: percent(id, job, world, adapters, running),
        remaining_ms: if job.has_tasks() {
            super::live::remaining_ms(id, job, world, now)
        } else {
            remaining_ms(job, running)
        },
        fetching: None,
    }
}

/// Estimates the time until a built-in job ends, from its results so far and the progress of its running shards.
fn remaining_ms(job: &JobRecord, running: &RunningShards) -> Option<u64> {
    let estimate_from_results = job.remaining_ms();
    if running.is_empty() || job.has_next_stage() {
        return estimate_from_results;
    }
    let shards_left = job.shard_count.saturating_sub(job.accepted_count);
    // By Little's law, estimate = time per shard × shards left / shards running. Solve that for the time per shard.
    let turnaround_ms =
        estimate_from_results.and_then(|ms| ms.saturating_mul(job.running_count()).checked_div(shards_left));
    running::remaining_ms(running, job.running_count(), shards_left, turnaround_ms)
}

/// Returns a job's progress as a percentage, in which all stages have the same weight. It stays below 100 until the job
/// is complete.
fn percent(id: JobId, job: &JobRecord, world: &World, adapters: &dyn Adapters, running: &RunningShards) -> u64 {
    if job.state == JobState::Succeeded || (job.state.is_final() && job.has_tasks() && job.is_complete()) {
        return 100;
    }
    if job.has_tasks() {
        let counts = job.task_counts();
        let finished = counts.succeeded + counts.failed + counts.cancelled;
        return (finished * 100 / (job.shard_count - job.skipped_count()).max(1)).min(99);
    }

    // The latest stage is the current one, and its position is the number of stages before it.
    let Some((stages_done, (_, stage))) = (0u64..).zip(world.jobs[id].valid_stages()).last() else { return 0 };
    let mut stage_count = stages_done + 1;
    if !stage.last {
        let adapter = adapters.adapter(&job.submitted.kind, job.submitted.adapter_version);
        let reducer = adapter.and_then(|adapter| adapter.reducer());
        let predicted = reducer.map_or(1, |reducer| reducer.stage_count(&job.submitted.spec, &job.stages[0].plan_body));
        // A stage that is not the last is followed by at least one more, whatever the adapter predicted.
        stage_count = u64::from(predicted).max(stage_count + 1);
    }

    let earlier_shards = job.shard_count - stage.shards.count();
    let accepted = job.accepted_count.saturating_sub(earlier_shards).min(stage.shards.count());
    let running_permille: u128 =
        running.range(stage.shards.first..).map(|(_, shard)| u128::from(shard.permille())).sum();
    let done_permille = u128::from(accepted) * 1000 + running_permille;
    let stage_percent = done_permille / 10 / u128::from(stage.shards.count().max(1));
    let percent = (u128::from(stages_done) * 100 + stage_percent) / u128::from(stage_count);
    u64::try_from(percent).unwrap_or(99).min(99)
}

/// Describes a job's result and how well it was verified. Returns `None` unless the job has succeeded.
fn result(id: JobId, job: &JobRecord, world: &World) -> Option<JobResult> {
    if job.state != JobState::Succeeded {
        return None;
    }
    let result = job.result.as_ref()?;
    let spot_checks = world.verification.of_job(id);
    let spot_checked = spot_checks.confirmed_count;
    let structural = job.shard_count.saturating_sub(spot_checked + job.skipped_count() + discarded_count(job));
    let verification = Verification { spot_checked, structural };
    let recalled = world.verification.recalled_at(job);
    let (assurance, error_bound) = if recalled.is_some() { ("none", "1".into()) } else { spot_checks.assurance(job) };
    // Summarize the document if the state holds it. Otherwise, use the summary that was stored with the result.
    let summary = if let Some(format) = forge_adapters::result_format(&job.submitted.kind)
        && let Some(document) = result.document.as_deref()
        && let Ok(summary) = (format.summary)(document, &job.submitted.spec)
    {
        Some(summary)
    } else {
        result.summary.as_deref().and_then(forge_spec::encoding::decode)
    };
    Some(JobResult {
        digest: result.digest.to_string(),
        summary: summary.as_ref().map(Summary::labelled),
        value: summary.as_ref().and_then(|summary| summary.value),
        standard_error: summary.and_then(|summary| summary.standard_error),
        bytes: result.bytes,
        providers: Some(spot_checks.provider_count),
        skipped_checks: spot_checks.missed_count,
        unconfirmed: spot_checks.is_unconfirmed,
        recalled_index: recalled.map(|index| index.0),
        assurance: assurance.into(),
        error_bound,
        verification,
    })
}

/// Returns why a job is waiting. Returns `None` if the job is being planned, or is making progress without being slowed
/// down by a shortage of agents.
fn waiting_reason(id: JobId, job: &JobRecord, world: &World, supplies: &mut Supplies) -> Option<WaitingReason> {
    let why = Explainer(world).waiting(id, job, supplies)?;
    let is_progressing = why.next_shard.is_some() && job.in_flight_count > 0 && why.code != Reason::AgentShortage;
    if why.code == Reason::Planning || is_progressing {
        return None;
    }
    Some(WaitingReason { code: why.code, text: why.headline, since: job.updated_at.to_string() })
}

/// Returns a job's inputs in the order of its spec. A file that the spec names twice is listed twice.
pub fn input_files(job: &JobRecord, world: &World) -> Vec<InputFile> {
    let mut references = Vec::new();
    if !job.submitted.inputs.is_empty() {
        find_digests(&serde_json::from_slice(&job.submitted.spec).unwrap_or_default(), "", &mut references);
    }
    // The blobs that hold environment variables and archives are not listed as input files.
    references.retain(|(field, _)| !field.ends_with("env_values") && !field.contains(".archives."));
    let input = |(field, digest): (String, Digest)| {
        // `input_names` is parallel to the sorted digests in `inputs`.
        let name = job.input_names.get(job.submitted.inputs.binary_search(&digest).ok()?)?;
        let blob = world.tenants.blobs().get(job.project(), &digest);
        Some(InputFile {
            field,
            digest: digest.to_string(),
            bytes: blob.map(|blob| blob.bytes),
            name: name.as_deref().map(String::from),
            media_type: blob.and_then(|blob| blob.media_type.as_deref()).unwrap_or(OCTET_STREAM).into(),
        })
    };
    references.into_iter().filter_map(input).collect()
}

/// Collects the digests in `value`, each with its dotted path.
fn find_digests(value: &Value, path: &str, found: &mut Vec<(String, Digest)>) {
    let path_of = |key: &str| if path.is_empty() { key.to_owned() } else { format!("{path}.{key}") };
    match value {
        Value::String(text) if let Ok(digest) = text.parse() => found.push((path.to_owned(), digest)),
        Value::Array(items) => {
            for (index, item) in items.iter().enumerate() {
                find_digests(item, &path_of(&index.to_string()), found);
            }
        }
        Value::Object(fields) => {
            for (key, item) in fields {
                find_digests(item, &path_of(key), found);
            }
        }
        _ => {}
    }
}
