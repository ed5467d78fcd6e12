//! Admission of jobs, of changes to them, and of their effects.
//!
//! A job that could not run soon is rejected at submission, rather than accepted and failed later.
//!
//! An *effect* is work that runs outside the rules and reports back with a fact, such as planning a stage or *reducing*
//! a job to its result document. Each start of an effect is a numbered *try*. A job's *demand* is what its shards
//! require of an agent, and an *accumulator* is the running aggregate of a stage's results. An *open* job accepts
//! further tasks. A *retired* job has finished and left the state. `by` is the origin of a client's request.

use crate::adapter::{Adapter, Adapters, Reproducibility};
use crate::jobs::{Job, ProjectLoad};
use crate::rejection::{Admitted, FieldFault, Rejection, check_name, ensure};
use crate::remedy::Remedy;
use crate::rules::base::access::require_self;
use crate::rules::base::blobs::check_inline;
use crate::rules::base::served_keys;
use crate::rules::base::unmet_requirement::check_schedulable;
use crate::rules::base::unmet_requirement::what_others_lack;
use crate::rules::execution;
use crate::verification::providers_needed;
use crate::world::World;
use alloc::collections::BTreeSet;
use alloc::format;
use alloc::string::{String, ToString};
use alloc::vec::Vec;
use forge_contract::limits::QUORUM_COPIES_MAX;
use forge_event::limits::{
    CPUS_MAX, INLINE_BYTES_MAX, INPUT_PATH_BYTES_MAX, JOB_SHARDS_MAX, LABELS_MAX, NAME_BYTES_MAX, WORDS_MAX,
};
use forge_event::{
    Diagnostic, Digest, EffectFailed, EffectFailure, EffectId, EffectStarted, JobChange, JobChanged, JobId, JobLimit,
    JobReduced, JobSubmitted, ProjectId, RequestOrigin, Run, StagePlanned, Timestamp, UserId, Verify, limits,
};

/// The number of unfinished jobs that every project may have. A project may have more as long as fewer than this many
/// are waiting to be planned, and it is within `REMAINING_SHARDS_MAX`.
pub const UNFINISHED_JOBS_MIN: u64 = 100;
/// The number of unfinished jobs that every user may have, whatever their colleagues have submitted.
const USER_UNFINISHED_JOBS_MIN: usize = 20;
/// A project with at least [`UNFINISHED_JOBS_MIN`] unfinished jobs may submit more only while those jobs have fewer
/// than this many shards left. The limit is on the number of shards rather than their run time, because the number
/// determines the hub's own load.
pub const REMAINING_SHARDS_MAX: u64 = 200_000;
/// Maximum number of stages of a job, not counting discarded ones.
const STAGES_MAX: usize = 1024;

/// Checks whether a job may be submitted.
pub fn submitted(world: &World, by: Option<&RequestOrigin>, e: &JobSubmitted, adapters: &dyn Adapters) -> Admitted {
    world.tenants.require_access(by, e.project)?;
    if let Some(name) = &e.name {
        check_name("/name", name)?;
    }
    let user = world.tenants.user_of(by.and_then(|by| by.key));
    if let Some(group) = &e.group {
        check_name("/group", &group.name)?;
        let is_own = user == Some(group.owner);
        ensure(is_own, || Rejection::out_of_range("/group", "belongs to another user"))?;
    }
    check_label_count(e.labels.len())?;
    ensure(e.labels.is_sorted_by(|a, b| a.0 < b.0), || {
        Rejection::internal("a job's labels must be sorted and unique")
    })?;
    for (name, value) in &e.labels {
        check_label(name, value)?;
    }
    let is_valid = |names: &[String]| names.len() <= WORDS_MAX && names.iter().all(|name| name.len() <= NAME_BYTES_MAX);
    ensure(is_valid(&e.requirements.regions) && is_valid(&e.requirements.software), || {
        Rejection::out_of_range(
            "/requirements",
            "may list at most 64 regions and 64 software names, of up to 255 bytes each",
        )
    })?;
    ensure(e.requirements.cpus <= CPUS_MAX, || Rejection::out_of_range("/requirements/cpus", "must be at most 4096"))?;
    let path_bytes: usize = e.input_paths.iter().map(String::len).sum();
    ensure(path_bytes <= INPUT_PATH_BYTES_MAX, || {
        Rejection::internal("the job's input paths exceed the limit on their total size")
    })?;
    check_priority(e.priority)?;
    ensure(e.limits.0.is_sorted_by(|a, b| a.0 < b.0), || {
        Rejection::internal("a job's limits must be sorted and unique")
    })?;
    for (limit, amount) in &e.limits.0 {
        check_limit(*limit, *amount)?;
    }
    check_verify(e.verify)?;

    let adapter = adapters.adapter(&e.kind, e.adapter_version).ok_or_else(|| {
        Rejection::invalid(
            "/kind",
            "unknown_kind",
            format!("the leader does not support version {} of kind `{}`", e.adapter_version, e.kind),
        )
    })?;
    check_spec(adapter, &e.spec, &e.inputs, e.shard_cells)?;
    ensure(!e.is_open || adapter.tasks().is_some(), || {
        Rejection::out_of_range("/open", "only a new job with tasks can be open, that is, accept more tasks later")
    })?;

    super::dependencies::admit(world, user, e, adapter)?;
    check_inputs(e, |digest| world.tenants.blobs().usable(e.project, digest).is_some())?;
    super::dependencies::check_reuse(e, adapter)?;
    ensure(e.recheck.is_none(), || {
        Rejection::internal(
            "a new job cannot be a recheck (a rerun of a sample of another job's tasks); only jobs from an earlier \
             format can",
        )
    })?;
    check_verifiable(world, e, adapters)?;
    check_job_count(world, e.project, user)?;
    // A job that may wait needs neither credits nor memory yet.
    if !e.allow_wait {
        check_quotas(world, e.project, execution::accumulator_bytes_expected(adapter, &e.spec))?;
    }
    let demand = world.demand_of(e, adapter);
    // A job that runs in place uses a user's own folder and environment, so only that user may submit it.
    if let Some(folder) = demand.in_place() {
        require_self(world, by, Some(folder.user))?;
        if !e.allow_wait {
            served_keys::check_submission(world, by, folder.user)?;
        }
    }
    check_schedulable(world, &demand, e.allow_wait)
}

/// Checks that a spec is valid and in canonical form, and refers to exactly these `inputs`. `shard_cells` is the size
/// of a shard in cells, if the client has chosen one.
fn check_spec(adapter: &dyn Adapter, spec: &[u8], inputs: &[Digest], shard_cells: Option<u64>) -> Admitted {
    ensure(spec.len() <= INLINE_BYTES_MAX, || {
        Rejection::invalid("/spec", "too_large_inline", "the spec exceeds 64 KiB")
    })?;
    let parsed = serde_json::from_slice(spec)
        .map_err(|_| Rejection::invalid("/spec", "invalid_request", "the spec is not valid JSON"))?;
    let checked = adapter.check_spec(&parsed, shard_cells);
    let checked = checked.map_err(|faults| Rejection::Invalid(faults.into_iter().map(Into::into).collect()))?;
    ensure(checked.spec == spec && checked.inputs == inputs, || {
        Rejection::internal("the job's spec is not in canonical form, or does not match its list of input blobs")
    })
}

fn check_label_count(count: usize) -> Admitted {
    ensure(count <= LABELS_MAX, || Rejection::out_of_range("/labels", "a job can have at most 64 labels"))
}

fn check_label(name: &str, value: &str) -> Admitted {
    ensure(!name.is_empty() && name.len().max(value.len()) <= NAME_BYTES_MAX, || {
        Rejection::out_of_range(
            "/labels",
            "a label needs a name, and its name and value must be at most 255 bytes long",
        )
    })
}

fn check_priority(priority: u8) -> Admitted {
    ensure(priority <= 9, || Rejection::out_of_range("/priority", "must be between 0 and 9"))
}

fn check_limit(limit: JobLimit, amount: u128) -> Admitted {
    let (min, max) = limit.range().into_inner();
    ensure((min..=max).contains(&amount), || {
        Rejection::out_of_range(&format!("/limits/{limit}"), format!("must be between {min} and {max}"))
    })
}

/// Checks that a job has not already exceeded a new limit.
///
/// `amount` is the new limit, in credits or in milliseconds, and `at` is the current time.
fn check_not_exceeded(job: &Job, limit: JobLimit, amount: u128, at: Timestamp) -> Admitted {
    let detail = match limit {
        // Compare the new limit with the charges as well as with the reservation, because the reservation no longer
        // includes what the job paid for discarded stages.
        JobLimit::MaxCredits
            if job.funding.is_some_and(|funding| funding.amount.0 > amount) || job.charged > amount =>
        {
            "is less than the credits already reserved for the job"
        }
        JobLimit::Deadline if amount <= u128::from(at.since(job.created_at).0) => {
            "counts from the job's submission, and would already have passed"
        }
        _ => return Ok(()),
    };
    Err(Rejection::out_of_range(&format!("/limits/{limit}"), detail))
}

/// Checks that the parameters of a verification mode are in range.
fn check_verify(verify: Option<Verify>) -> Admitted {
    match verify {
        Some(Verify::Redundant { percent }) => ensure((1..=100).contains(&percent), || {
            Rejection::out_of_range("/verify/percent", "must be between 1 and 100")
        }),
        Some(Verify::Quorum { agree }) => ensure((2..=QUORUM_COPIES_MAX).contains(&agree), || {
            Rejection::out_of_range("/verify/copies", "a quorum needs 2 to 9 providers")
        }),
        _ => Ok(()),
    }
}

/// Checks that every blob that a submission's spec refers to `exists`.
///
/// # Errors
/// One fault per missing blob, at the field that refers to it.
pub fn check_inputs(e: &JobSubmitted, exists: impl Fn(&Digest) -> bool) -> Admitted {
    let mut faults = Vec::new();
    for digest in e.inputs.iter().filter(|digest| !exists(digest)) {
        let spec = serde_json::from_slice(&e.spec).unwrap_or_default();
        let pointer = pointer_to(&spec, &digest.to_string()).unwrap_or_default();
        faults.push(FieldFault {
            pointer: format!("/spec{pointer}"),
            code: "blob_missing".into(),
            detail: format!("blob {digest} does not exist in this project"),
            fix: None,
        });
    }
    ensure(faults.is_empty(), || Rejection::BadReference(faults, Remedy::UploadBlob))
}

/// Returns the JSON pointer of the first string that equals `wanted`.
fn pointer_to(value: &serde_json::Value, wanted: &str) -> Option<String> {
    // RFC 6901 escapes `~` and `/` in keys.
    let search_child = |key: &str, value| {
        pointer_to(value, wanted).map(|rest| format!("/{}{rest}", key.replace('~', "~0").replace('/', "~1")))
    };
    match value {
        serde_json::Value::String(found) if found == wanted => Some(String::new()),
        serde_json::Value::Array(items) => {
            items.iter().enumerate().find_map(|(index, item)| search_child(&index.to_string(), item))
        }
        serde_json::Value::Object(fields) => fields.iter().find_map(|(key, item)| search_child(key, item)),
        _ => None,
    }
}

/// Checks that the connected agents and running pools can verify a job in the way that its client asks for.
///
/// # Errors
/// If the mode needs identical results and the kind does not guarantee them, or if too few providers are connected.
pub fn check_verifiable(world: &World, e: &JobSubmitted, adapters: &dyn Adapters) -> Admitted {
    let Some(adapter) = adapters.adapter(&e.kind, e.adapter_version) else { return Ok(()) };
    if matches!(e.verify, None | Some(Verify::None)) {
        return Ok(());
    }
    let policy = adapter.policy(&e.spec);
    execution::check_verifiable(world, e, adapter)?;
    if e.allow_wait && execution::may_wait_for_verifiers(adapter) {
        return Ok(());
    }
    // Results that match only between identical builds of the software cannot be put to a quorum.
    let is_reproducible = policy.reproducibility != Reproducibility::SameBuild;
    ensure(is_reproducible || !matches!(e.verify, Some(Verify::Quorum { .. })), || {
        Rejection::out_of_range(
            "/verify/mode",
            "results of this kind can differ between honest agents; use `standard`, `redundant` or `critical`",
        )
    })?;
    // Count the providers whose connected agents or live pools could run the job, if the mode needs a certain number.
    let Some(needed) = providers_needed(e.verify) else { return Ok(()) };
    let mut providers = BTreeSet::new();
    let demand = world.demand_of(e, adapter);
    let agents = world.agents.connected().filter(|id| world.scheduler.fleet().meets(*id, &demand));
    let pools = world.pools_for(&demand).filter(|pool| pool.is_live());
    for provider in agents.map(|id| world.agents[id].provider).chain(pools.map(|pool| pool.provider)) {
        providers.insert(provider);
        if providers.len() >= usize::from(needed) {
            return Ok(());
        }
    }
    // If no agent could run the job even without verification, another provider is not what it lacks.
    if providers.is_empty() {
        check_schedulable(world, &demand, e.allow_wait)?;
    }
    // A new team hub has one provider. The modes that ask for no particular number of providers let its agents check
    // each other, and `redundant` at 100% is the one that still checks every result.
    let lacking = what_others_lack(world, &demand, |id| !providers.contains(&world.agents[id].provider));
    let fix = if !lacking.is_empty() {
        "have another provider's agent meet that requirement, or leave out `verify`"
    } else if providers.len() == 1 {
        "use the mode `redundant` at 100 percent (`redundant:100`), in which agents of one provider check each other, \
         or connect agents from another provider"
    } else {
        "connect agents from another provider, or leave out `verify`"
    };
    Err(Rejection::Invalid(alloc::vec![FieldFault {
        pointer: if matches!(e.verify, Some(Verify::Quorum { .. })) { "/verify/copies" } else { "/verify/mode" }.into(),
        code: "out_of_range".into(),
        detail: format!(
            "this verification needs matching agents from {needed} providers, but the connected agents that match are \
             from {}{lacking}",
            providers.len()
        ),
        fix: Some(fix.into()),
    }]))
}

/// Checks that a user may submit another job to a project, whatever that job needs.
///
/// # Errors
/// [`Rejection::TooManyJobs`] if the project has a backlog, or has reached its rate of submissions.
pub fn check_job_count(world: &World, id: ProjectId, user: Option<UserId>) -> Admitted {
    let project = world.tenants.require(id)?;
    let ProjectLoad { unfinished_count, unplanned_count, remaining_count, .. } = world.jobs.load(id);
    let name = &project.name;
    let too_many = |detail| Err(Rejection::TooManyJobs { detail });

    // A backlog stops only those users who have many unfinished jobs themselves. `remaining_count` counts shards, and
    // the other two counts are of jobs.
    let is_backlogged = unplanned_count >= UNFINISHED_JOBS_MIN || remaining_count >= REMAINING_SHARDS_MAX;
    let newest_first = world.jobs.of_project_before(id, JobId(u64::MAX)).map(|job| &world.jobs[job]);
    let mut own_unfinished =
        newest_first.filter(|job| job.ended.is_none() && world.tenants.user_of(job.by.key) == user);
    if unfinished_count >= UNFINISHED_JOBS_MIN
        && is_backlogged
        && own_unfinished.nth(USER_UNFINISHED_JOBS_MIN - 1).is_some()
    {
        return too_many(format!(
            "project `{name}` has {unfinished_count} unfinished jobs, with {remaining_count} shards remaining and \
             {unplanned_count} jobs not yet planned; retry when some have finished"
        ));
    }
    if let Some(limit) = project.quota.submissions_per_minute
        && project.submissions_this_minute(world.at) >= limit
    {
        return too_many(format!(
            "project `{name}` is limited to {limit} submissions per minute; retry in the next minute"
        ));
    }
    Ok(())
}

/// Checks that a project's quotas let a job start now, if aggregating the results of its first stage takes
/// `accumulator_bytes` of memory.
///
/// # Errors
/// [`Rejection::TooManyJobs`] if other jobs are in the way, or [`Rejection::QuotaExceeded`] if waiting for them would
/// not help.
fn check_quotas(world: &World, id: ProjectId, accumulator_bytes: u64) -> Admitted {
    let project = world.tenants.require(id)?;
    let load = world.jobs.load(id);
    let name = &project.name;
    let too_many = |detail| Err(Rejection::TooManyJobs { detail });
    let over_quota = |detail| Err(Rejection::QuotaExceeded { detail });
    if let Some(limit) = project.quota.credits_per_day
        && project.spent_today(world.at) >= limit
    {
        return over_quota(format!(
            "project `{name}` has reached its daily limit of {limit} credits; resubmit after midnight UTC, or set allow_wait"
        ));
    }
    let quota = project.accumulator_bytes_max();
    // Count the memory of funded stages, and what the jobs that are waiting to be admitted are expected to need.
    let in_use = load.accumulator_bytes + load.expected_accumulator_bytes;
    let needs = || {
        format!(
            "the job needs up to {accumulator_bytes} bytes of accumulator memory (for merging its results on the hub)"
        )
    };
    if accumulator_bytes > quota {
        return over_quota(format!("{}, which exceeds the quota of project `{name}` ({quota} bytes)", needs()));
    }
    if in_use + accumulator_bytes > quota {
        return too_many(format!(
            "{}, but other jobs have reserved {in_use} of the {quota} bytes of project `{name}`; retry when one has finished",
            needs()
        ));
    }
    Ok(())
}

/// Checks a change to a job. If the job has already moved from the state to disk, its project and its labels cannot be
/// checked here, so the node that proposes the change reads them from disk.
pub fn changed(world: &World, by: Option<&RequestOrigin>, e: &JobChanged, at: Timestamp) -> Admitted {
    let missing = || Rejection::not_found(e.job);
    world.tenants.require_access(by, e.project).map_err(|_| missing())?;
    let is_sorted = !e.changes.is_empty() && e.changes.is_sorted_by(|a, b| a.order() < b.order());
    ensure(is_sorted, || {
        Rejection::internal("the changes to a job must be sorted and unique, and there must be at least one")
    })?;
    let Some(job) = world.jobs.get(e.job) else {
        // A job that is not in the state may have retired, and then only its name and labels can change.
        ensure(world.jobs.may_be_retired(e.job) && e.changes.iter().all(JobChange::is_descriptive), missing)?;
        // The job's existing labels are on disk, so only the new ones can be counted here.
        return check_description(&[], &e.changes);
    };
    ensure(job.project() == e.project, missing)?;
    check_changes(job, &e.changes, at)?;
    // A change without an origin comes from the hub itself, which is closing an idle job.
    let may_time_out = job.accepts_tasks() && job.idle_timeout().is_some();
    ensure(by.is_some() || may_time_out, || Rejection::internal("the hub closes only jobs with an idle timeout"))
}

/// Checks changes to a job, which may be one that was read from disk.
///
/// # Errors
/// If a value is invalid, or if the job has finished and more than its name and labels would change.
pub fn check_changes(job: &Job, changes: &[JobChange], at: Timestamp) -> Admitted {
    for change in changes.iter().filter(|change| !change.is_descriptive()) {
        job.require_unfinished("change the job")?;
        match change {
            JobChange::TimeLimit(limit) => execution::check_time_limit(job, *limit)?,
            JobChange::Priority(priority) => check_priority(*priority)?,
            JobChange::Limit(limit, Some(amount)) => {
                check_limit(*limit, *amount)?;
                check_not_exceeded(job, *limit, *amount, at)?;
            }
            _ => {}
        }
    }
    check_description(&job.submitted.labels, changes)
}

/// Checks the new name and labels of a job that has `labels` so far.
fn check_description(labels: &[(String, String)], changes: &[JobChange]) -> Admitted {
    let mut label_count = labels.len();
    for change in changes {
        match change {
            JobChange::Name(Some(name)) => check_name("/name", name)?,
            JobChange::Label(name, value) => {
                check_label(name, value.as_deref().unwrap_or_default())?;
                // A change drops any existing label of that name, and adds one if it has a value.
                if value.is_some() {
                    label_count += 1;
                }
                label_count -= labels.iter().filter(|(existing, _)| existing == name).count();
            }
            _ => {}
        }
    }
    check_label_count(label_count)
}

/// Checks the event with which a node starts work for a job outside the rules, such as planning a stage. That work must
/// be due, and the node must be a member of the cluster.
pub fn effect_started(world: &World, e: &EffectStarted) -> Admitted {
    let is_due = world.jobs.effect_due(e.effect.job(), &world.cluster) == Some((e.effect, e.try_number));
    ensure(is_due, || Rejection::EffectNotCurrent(e.effect))?;
    world.cluster.require_member(e.node).map(drop)
}

/// Checks that the outcome of an effect (work outside the rules, such as planning a stage) comes from its current try,
/// and returns the effect's job. Outcomes of earlier tries are rejected.
fn running_effect(world: &World, effect: EffectId, try_number: u8) -> Result<&Job, Rejection> {
    let job = world.jobs.get(effect.job()).ok_or(Rejection::EffectNotCurrent(effect))?;
    // Most outcomes count only from the try that `effect.started` has recorded, which fences off earlier tries. Where
    // that is not needed, it is enough that the try is due.
    let current = if job.needs_start_of(effect) {
        job.running.map(|running| (running.effect, running.try_number))
    } else {
        world.jobs.effect_due(effect.job(), &world.cluster)
    };
    ensure(current == Some((effect, try_number)), || Rejection::EffectNotCurrent(effect))?;
    Ok(job)
}

/// Checks the report that an effect (work outside the rules, such as planning a stage) has failed.
pub fn effect_failed(world: &World, e: &EffectFailed) -> Admitted {
    let is_bounded = match &e.failure {
        EffectFailure::Reported(Diagnostic { text, .. }) => text.len() <= limits::ATTEMPT_LOG_BYTES_MAX,
        EffectFailure::WrongOutput(suspects) => suspects.is_canonical(),
        EffectFailure::Memory { pointer, .. } => pointer.len() <= NAME_BYTES_MAX,
        _ => true,
    };
    ensure(is_bounded, || {
        Rejection::internal("the report of a failure to plan, check or finish a job is too long or malformed")
    })?;
    match e.effect {
        // Any node checks the blobs of results as they arrive, so this effect has no recorded start to compare with.
        EffectId::Check { job } => world.jobs.unfinished(job).map(drop).ok_or(Rejection::EffectNotCurrent(e.effect)),
        _ => running_effect(world, e.effect, e.try_number).map(drop),
    }
}

/// Checks that a stage's plan comes from the current try at planning that stage, and is within the limits.
pub fn planned(world: &World, e: &StagePlanned) -> Admitted {
    let job = running_effect(world, EffectId::Plan { job: e.job, stage: e.stage }, e.try_number)?;
    // Discarded stages do not count towards `STAGES_MAX`, but they do use up stage numbers.
    ensure(job.valid_stages().count() < STAGES_MAX && e.stage < u16::MAX - 1, || {
        Rejection::internal("the job has too many stages")
    })?;
    let Run { first, last } = e.shards;
    // Shards are numbered from 0 across all stages, so the job's count of shards is the number of its next one.
    ensure(u64::from(first) == job.shard_count && first <= last && u64::from(last) < JOB_SHARDS_MAX, || {
        Rejection::internal("a stage's shards must follow those of the previous stage")
    })?;
    execution::check_plan(job, e)?;
    ensure(e.plan_body.len() <= INLINE_BYTES_MAX, || {
        Rejection::invalid("/spec", "too_large_inline", "the plan exceeds 64 KiB")
    })
}

/// Checks that a job's result document comes from the current try at building it, and is well-formed.
///
/// The document is either inline in the event, or stored as a blob and then optionally accompanied by a summary.
pub fn reduced(world: &World, e: &JobReduced) -> Admitted {
    let job = running_effect(world, EffectId::Reduce { job: e.job }, e.try_number)?;
    if e.document.is_some() {
        ensure(e.summary.is_none(), || {
            Rejection::internal("a result document that is stored in the log must not have a separate summary")
        })?;
        return check_inline(e.document.as_deref(), &e.digest, e.bytes);
    }
    let blobs = world.tenants.blobs();
    let has_size = blobs.get(job.project(), &e.digest).is_some_and(|blob| blob.bytes == e.bytes);
    ensure(has_size && blobs.is_output_of(job.project(), &e.digest, e.job), || {
        Rejection::internal(
            "a result document that is stored as a blob must be one of the job's outputs, with the stated size",
        )
    })?;
    ensure(e.summary.as_ref().is_none_or(|summary| summary.len() <= INLINE_BYTES_MAX), || {
        Rejection::internal("the summary of the job's result is too long")
    })
}
