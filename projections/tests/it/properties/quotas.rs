//! Tests for project quotas.

use crate::harness::Hub;
use crate::harness::fake;
use forge_event::{
    AgentId, AttemptNumber, BlobRecorded, Credits, Digest, DurationMs, EventIndex, FailureCode, JobCancelRequested,
    JobId, JobSubmitted, LeaseId, NodeId, ProjectId, Quota, QuotaSet, Runs, ShardId, ShardIndex, ShardReportedFailed,
};
use forge_projections::Rejection;
use forge_projections::explain::Reason;
use forge_projections::explain::{Audience, Explainer};
use forge_projections::rules::{REMAINING_SHARDS_MAX, UNFINISHED_JOBS_MIN};

/// Returns a hub with a project, a submitted job of `shards` shards, and an agent that has not joined yet.
fn with_job(shards: u64) -> (Hub, ProjectId, JobId, AgentId) {
    let (mut hub, project, agent) = Hub::with_project_and_agent();
    let fact = hub.api_fact(Hub::submission(project, shards));
    let job = JobId::from_event(hub.batch(vec![fact]).unwrap());
    (hub, project, job, agent)
}

/// Like [`with_job`], but the agent holds leases on the shards.
fn with_running_job(shards: u64) -> (Hub, ProjectId, JobId, AgentId) {
    let (mut hub, project, job, agent) = with_job(shards);
    hub.run_effect(job).unwrap();
    let joined = hub.joined(agent, NodeId(1), 16, Hub::capabilities());
    hub.batch(vec![joined]).unwrap();
    (hub, project, job, agent)
}

fn set_quota(hub: &mut Hub, project: ProjectId, quota: Quota) -> EventIndex {
    let fact = hub.api_fact(QuotaSet { project, quota, replaces: None });
    hub.batch(vec![fact]).unwrap()
}

fn shard_quota(shards: u64) -> Quota {
    Quota { shards: Some(shards), ..Quota::default() }
}

fn deliver(hub: &mut Hub, agent: AgentId, job: JobId, shards: Runs) {
    let fact = hub.received(agent, job, 1, shards, fake::good(1));
    hub.batch(vec![fact]).unwrap();
}

#[test]
fn shard_quota_limits_started_shards() {
    let (mut hub, project, job, agent) = with_job(10);
    set_quota(&mut hub, project, shard_quota(3));
    hub.run_effect(job).unwrap();
    let joined = hub.joined(agent, NodeId(1), 16, Hub::capabilities());
    hub.batch(vec![joined]).unwrap();
    assert_eq!(hub.leases(agent).len(), 3);
    let why = Explainer(&hub.leader.world).shard(ShardId { job, shard: 3 }, Audience::Client).unwrap();
    assert_eq!(why.reason, Reason::ProjectLimit);
    assert_eq!(
        why.suggestions,
        [forge_projections::Remedy::RaiseShardQuota(hub.leader.world.tenants[project].name.clone(), 6)]
    );

    // Accepted results free up quota immediately.
    deliver(&mut hub, agent, job, Runs::span(0, 1));
    assert_eq!(hub.leases(agent).len(), 3);
    // Lowering the quota does not revoke leases.
    set_quota(&mut hub, project, shard_quota(1));
    assert_eq!(hub.leases(agent).len(), 3);
    deliver(&mut hub, agent, job, Runs::span(2, 3));
    assert_eq!(hub.leases(agent).len(), 1);
    set_quota(&mut hub, project, Quota::default());
    assert_eq!(hub.leases(agent).len(), 6, "all remaining shards should be leased");
}

#[test]
fn failed_shard_still_counts_against_the_quota() {
    let (mut hub, project, job, agent) = with_job(4);
    set_quota(&mut hub, project, shard_quota(2));
    hub.run_effect(job).unwrap();
    let joined = hub.joined(agent, NodeId(1), 8, Hub::capabilities());
    hub.batch(vec![joined]).unwrap();
    let epoch = hub.epoch(agent);
    let code = FailureCode::Crashed;
    let shards = Runs::span(0, 1);
    hub.batch(vec![ShardReportedFailed { job, agent, epoch, attempt: 1, shards, code, never_started: false }.into()])
        .unwrap();
    assert!(hub.leases(agent).is_empty(), "no other shard should start while both are backing off");
    hub.advance(10_000, |_| {});
    let retries: Vec<(ShardIndex, AttemptNumber)> = hub.leases(agent).iter().map(|l| (l.shard, l.attempt)).collect();
    assert_eq!(retries, [(0, 2), (1, 2)]);
}

#[test]
fn project_at_its_quota_does_not_delay_others() {
    let (mut hub, project, job, agent) = with_job(8);
    set_quota(&mut hub, project, shard_quota(1));
    hub.run_effect(job).unwrap();
    let other = hub.project(1, None);
    hub.issue(other, 50_000_000);
    let fact = hub.api_fact(Hub::submission(other, 8));
    let behind = JobId::from_event(hub.batch(vec![fact]).unwrap());
    hub.run_effect(behind).unwrap();
    let joined = hub.joined(agent, NodeId(1), 8, Hub::capabilities());
    hub.batch(vec![joined]).unwrap();
    let of = |id: JobId| hub.leases(agent).iter().filter(|lease| lease.job == id).count();
    assert_eq!((of(job), of(behind)), (1, 8));
}

#[test]
fn quota_update_with_stale_etag_is_rejected() {
    let (mut hub, project, ..) = with_job(1);
    let seen = set_quota(&mut hub, project, shard_quota(1));
    let change = |hub: &Hub, seen| hub.api_fact(QuotaSet { project, quota: shard_quota(9), replaces: Some(seen) });
    let fact = change(&hub, seen);
    hub.batch(vec![fact]).unwrap();
    let current = hub.leader.world.tenants.project(project).unwrap().quota_set;
    let fact = change(&hub, seen);
    assert_eq!(hub.batch(vec![fact]).unwrap_err(), Rejection::StaleEtag { current });
}

#[test]
fn uploads_are_limited_by_the_shard_and_end_with_the_lease() {
    let (mut hub, project, job, agent) = with_running_job(2);
    let upload = |hub: &mut Hub, shard, name: &[u8], bytes| {
        let uploader = Some((agent, LeaseId { job, shard, attempt: 1 }));
        let blob =
            BlobRecorded { project, digest: Digest::of(name), bytes, job: Some(job), uploader, ..Default::default() };
        hub.batch(vec![blob.into()]).map(drop)
    };
    let is_over_limit = |outcome| matches!(outcome, Err(Rejection::QuotaExceeded { .. }));
    assert_eq!(upload(&mut hub, 0, b"a", 60), Ok(()));
    assert!(is_over_limit(upload(&mut hub, 0, b"b", 41)), "too many bytes");
    assert_eq!(upload(&mut hub, 0, b"a", 60), Ok(()), "a retry counts once");
    assert_eq!(upload(&mut hub, 0, b"c", 1), Ok(()));
    assert!(is_over_limit(upload(&mut hub, 0, b"d", 1)), "too many blobs");
    assert_eq!(upload(&mut hub, 1, b"b", 41), Ok(()), "each attempt has its own limit");
    deliver(&mut hub, agent, job, Runs::span(1, 1));
    assert!(matches!(upload(&mut hub, 1, b"d", 1), Err(Rejection::InvalidTransition { .. })));
}

#[test]
fn uploads_of_an_attempt_are_forgotten_when_it_ends() {
    let (mut hub, project, job, agent) = with_running_job(2);
    let digest = Digest::of(b"pack");
    let uploader = Some((agent, LeaseId { job, shard: 0, attempt: 1 }));
    let blob = BlobRecorded { project, digest, bytes: 1, job: Some(job), uploader, ..Default::default() };
    hub.batch(vec![blob.into()]).unwrap();
    assert!(hub.leader.world.tenants.blobs().has_uploads(job));
    deliver(&mut hub, agent, job, Runs::span(0, 0));
    let blobs = hub.leader.world.tenants.blobs();
    assert_eq!((blobs.has_uploads(job), blobs.is_referenced_by(project, &digest, job)), (false, true));
}

#[test]
fn named_blobs_outlive_only_a_successful_job() {
    for succeeds in [true, false] {
        let (mut hub, project, job, agent) = with_running_job(1);
        for (digest, name) in [(Digest([1; 32]), Some("C.npy".into())), (Digest([2; 32]), None)] {
            let blob = BlobRecorded { project, digest, bytes: 5, job: Some(job), name, ..Default::default() };
            hub.batch(vec![blob.into()]).unwrap();
        }
        if succeeds {
            deliver(&mut hub, agent, job, Runs::span(0, 0));
            let fact = hub.signed(agent, 1);
            hub.batch(vec![fact]).unwrap();
            hub.run_effect(job).unwrap();
        } else {
            let fact = hub.api_fact(JobCancelRequested { job, reason: None });
            hub.batch(vec![fact]).unwrap();
        }
        let is_kept = |byte| hub.leader.world.tenants.blobs().get(project, &Digest([byte; 32])).is_some();
        assert_eq!((is_kept(1), is_kept(2)), (succeeds, false));
    }
}

#[test]
fn blobs_and_accumulators_are_limited() {
    let (mut hub, project, job, _) = with_job(1);
    let quota = Quota { blob_bytes: Some(10), blob_count: Some(2), accumulator_bytes: Some(1), ..Quota::default() };
    set_quota(&mut hub, project, quota);
    let blob = |hub: &Hub, name: &[u8], bytes| {
        hub.api_fact(BlobRecorded { project, digest: Digest::of(name), bytes, ..BlobRecorded::default() })
    };
    let fact = blob(&hub, b"a", 11);
    assert!(matches!(hub.batch(vec![fact]).unwrap_err(), Rejection::QuotaExceeded { .. }));
    for name in [b"a", b"b"] {
        let fact = blob(&hub, name, 5);
        hub.batch(vec![fact]).unwrap();
    }
    let fact = blob(&hub, b"c", 0);
    assert!(matches!(hub.batch(vec![fact]).unwrap_err(), Rejection::QuotaExceeded { .. }));
    hub.run_effect(job).unwrap();
    let error = hub.leader.world.jobs.get(job).unwrap().error.clone().unwrap();
    assert_eq!(error.code(), FailureCode::AccumulatorBudgetExceeded);
}

fn submission_of(project: ProjectId, mib: u64, stages: u64) -> JobSubmitted {
    let spec = format!("{{\"shards\":4,\"stages\":{stages},\"accumulator_mib\":{mib}}}");
    JobSubmitted { spec: spec.into_bytes(), ..Hub::submission(project, 4) }
}

fn accumulator_quota(mib: u64) -> Quota {
    Quota { accumulator_bytes: Some(mib << 20), ..Quota::default() }
}

#[test]
fn job_over_the_accumulator_budget_is_rejected_at_submission() {
    let (mut hub, project, ..) = with_job(1);
    set_quota(&mut hub, project, accumulator_quota(100));
    let submit = |hub: &mut Hub, mib| {
        let fact = hub.api_fact(submission_of(project, mib, 2));
        hub.batch(vec![fact]).map(JobId::from_event)
    };
    assert!(matches!(submit(&mut hub, 101), Err(Rejection::QuotaExceeded { .. })), "the job can never fit");
    let first = submit(&mut hub, 60).unwrap();
    assert!(
        matches!(submit(&mut hub, 60), Err(Rejection::TooManyJobs { .. })),
        "an unplanned job's expected accumulator size should count against the budget"
    );
    hub.run_effect(first).unwrap();
    assert!(matches!(submit(&mut hub, 60), Err(Rejection::TooManyJobs { .. })));
    let cancel = hub.api_fact(JobCancelRequested { job: first, reason: None });
    hub.batch(vec![cancel]).unwrap();
    submit(&mut hub, 60).unwrap();
}

#[test]
fn submission_is_rejected_while_too_many_jobs_are_unfinished() {
    let (mut hub, project, first, agent) = with_job(REMAINING_SHARDS_MAX);
    hub.issue(project, 1_000_000_000_000);
    let submit = |hub: &mut Hub, project, count: u64| {
        let facts = (0..count).map(|_| hub.api_fact(Hub::submission(project, 1))).collect();
        hub.batch(facts)
    };
    submit(&mut hub, project, UNFINISHED_JOBS_MIN - 1).unwrap();
    assert!(
        matches!(submit(&mut hub, project, 1), Err(Rejection::TooManyJobs { .. })),
        "unplanned jobs should count against the limit"
    );
    let other = hub.project(1, None);
    submit(&mut hub, other, 1).unwrap();
    // The first job is now planned, but too many shards remain. Two accepted results make room for one more job.
    hub.run_effect(first).unwrap();
    assert!(matches!(submit(&mut hub, project, 1), Err(Rejection::TooManyJobs { .. })));
    let joined = hub.joined(agent, NodeId(1), 2, Hub::capabilities());
    hub.batch(vec![joined]).unwrap();
    deliver(&mut hub, agent, first, Runs::span(0, 1));
    submit(&mut hub, project, 1).unwrap();
}

#[test]
fn jobs_that_jointly_exceed_the_budget_do_not_deadlock() {
    let (mut hub, project, agent) = Hub::with_project_and_agent();
    set_quota(&mut hub, project, accumulator_quota(100));
    let submit = |hub: &mut Hub, mib| {
        let fact = hub.api_fact(submission_of(project, mib, 3));
        JobId::from_event(hub.batch(vec![fact]).unwrap())
    };
    // All three jobs fit at submission, but together they exceed the budget in their second stage.
    let jobs = [33, 33, 33].map(|mib| submit(&mut hub, mib));
    let joined = hub.joined(agent, NodeId(1), 16, Hub::capabilities());
    hub.batch(vec![joined]).unwrap();
    let is_finished = |hub: &Hub, job| hub.leader.world.jobs.get(job).unwrap().ended.is_some();
    for _ in 0..100 {
        for job in jobs {
            hub.run_effect(job).unwrap();
        }
        for lease in hub.leases(agent) {
            deliver(&mut hub, agent, lease.job, Runs::span(lease.shard, lease.shard));
        }
        let position = hub.leader.position(agent);
        if hub.leader.world.aggregation.chains()[agent].signed < position {
            let signature = hub.signed(agent, position);
            hub.batch(vec![signature]).unwrap();
        }
        let used = hub.leader.world.jobs.load(project).accumulator_bytes;
        assert!(used < 200 << 20, "the jobs use {used} bytes, at least twice the budget");
        if jobs.iter().all(|job| is_finished(&hub, *job)) {
            break;
        }
    }
    for job in jobs {
        let error = hub.leader.world.jobs.get(job).unwrap().error.clone();
        assert_eq!((is_finished(&hub, job), error), (true, None));
    }
    assert_eq!(hub.leader.world.jobs.load(project).accumulator_bytes, 0);
}

fn set_rate_limits(hub: &mut Hub, project: ProjectId, credits: Option<u128>, submissions: Option<u32>) {
    let credits_per_day = credits.map(|credits| Credits(credits * 1_000_000));
    let quota = Quota { credits_per_day, submissions_per_minute: submissions, ..Quota::default() };
    let set = QuotaSet { project, quota, replaces: None };
    let fact = hub.api_fact(set);
    hub.batch(vec![fact]).unwrap();
}

#[test]
fn daily_credit_quota_is_enforced() {
    let (mut hub, project, agent) = Hub::with_project_and_agent();
    set_rate_limits(&mut hub, project, Some(3), None);
    let submit = |hub: &mut Hub, allow_wait| {
        // Each shard costs one credit.
        let fact = hub.api_fact(JobSubmitted { allow_wait, ..Hub::submission(project, 2) });
        let job = JobId::from_event(hub.batch(vec![fact]).unwrap());
        hub.run_effect(job).unwrap();
        job
    };
    let is_admitted = |hub: &Hub, job| hub.leader.world.jobs.get(job).unwrap().funding.is_some();
    let first = submit(&mut hub, false);
    let second = submit(&mut hub, true);
    assert_eq!((is_admitted(&hub, first), is_admitted(&hub, second)), (true, false));
    let why = Explainer(&hub.leader.world).job(second, Audience::Client).unwrap();
    assert_eq!(why.reason, Reason::WaitingForCredits);
    assert!(why.headline.contains("may spend only 1.000000 more today"), "{}", why.headline);
    assert_eq!(why.cost.and_then(|cost| cost.max), Some(Credits(2_000_000)));

    // Unused credits are returned to the daily quota immediately.
    let cancel = hub.api_fact(JobCancelRequested { job: first, reason: None });
    hub.batch(vec![cancel]).unwrap();
    assert!(is_admitted(&hub, second));

    let third = submit(&mut hub, true);
    assert!(!is_admitted(&hub, third));
    hub.advance(24 * 3_600_000, |_| {});
    assert!(is_admitted(&hub, third), "the quota should reset the next day");
    // Releasing credits that were reserved yesterday does not increase today's quota.
    let cancel = hub.api_fact(JobCancelRequested { job: second, reason: None });
    hub.batch(vec![cancel]).unwrap();
    assert_eq!(hub.leader.world.tenants[project].credits_left_today(hub.leader.world.at), Some(Credits(1_000_000)));
    assert!(hub.leases(agent).is_empty());
}

#[test]
fn job_waits_for_the_credits_of_a_quota_unless_it_could_never_fit() {
    let three = Some(Credits(3_000_000));
    for quota in [Quota { credits: three, ..Quota::default() }, Quota { credits_per_day: three, ..Quota::default() }] {
        let (mut hub, project, _) = Hub::with_project_and_agent();
        set_quota(&mut hub, project, quota);
        // Each shard costs one credit.
        let [first, second, third, too_large] = [2, 2, 2, 4].map(|shards| {
            let fact = hub.api_fact(JobSubmitted { allow_wait: false, ..Hub::submission(project, shards) });
            let job = JobId::from_event(hub.batch(vec![fact]).unwrap());
            hub.run_effect(job).unwrap();
            job
        });
        assert_eq!(hub.leader.world.jobs[too_large].error.as_ref().unwrap().code(), FailureCode::QuotaExceeded);
        assert_eq!(
            Explainer(&hub.leader.world).job(second, Audience::Client).unwrap().reason,
            Reason::WaitingForCredits
        );
        hub.batch(vec![hub.api_fact(JobCancelRequested { job: first, reason: None })]).unwrap();
        assert!(hub.leader.world.jobs[second].funding.is_some(), "{quota:?}");

        assert_eq!(hub.leader.world.jobs[third].ended, None);
        set_quota(&mut hub, project, Quota { credits: Some(Credits(1)), ..Quota::default() });
        assert_eq!(hub.leader.world.jobs[third].error.as_ref().unwrap().code(), FailureCode::QuotaExceeded);
    }
}

#[test]
fn submission_rate_limit_is_enforced() {
    let (mut hub, project, _) = Hub::with_project_and_agent();
    set_rate_limits(&mut hub, project, None, Some(2));
    let submit = |hub: &mut Hub| {
        let fact = hub.api_fact(Hub::submission(project, 1));
        hub.batch(vec![fact]).map(drop)
    };
    assert_eq!((submit(&mut hub), submit(&mut hub)), (Ok(()), Ok(())));
    assert!(matches!(submit(&mut hub), Err(Rejection::TooManyJobs { .. })));
    hub.now = hub.now.after(DurationMs(60_000));
    assert_eq!(submit(&mut hub), Ok(()));
}

#[test]
fn removing_and_restoring_a_quota_does_not_reset_usage() {
    let (mut hub, project, job, _) = with_job(2);
    set_rate_limits(&mut hub, project, Some(3), None);
    hub.run_effect(job).unwrap();
    set_rate_limits(&mut hub, project, None, None);
    set_rate_limits(&mut hub, project, Some(3), None);
    assert_eq!(hub.leader.world.tenants[project].credits_left_today(hub.leader.world.at), Some(Credits(1_000_000)));
}
