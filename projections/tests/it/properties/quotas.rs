//! Limits of a project.

use crate::rig::Hub;
use crate::rig::fake;
use forge_event::*;
use forge_projections::Rejection;
use forge_projections::explain::Explainer;
use forge_projections::explain::Reason;
use forge_projections::rules::{OPEN_JOBS_MIN, REMAINING_SHARDS_MAX};

/// A hub with a project, its job of `shards` shards, and an agent that has not joined.
fn busy(shards: u64) -> (Hub, ProjectId, JobId, AgentId) {
    let (mut hub, project, agent) = Hub::staffed();
    let fact = hub.asked(Hub::submission(project, shards));
    let job = JobId::from_event(hub.batch(vec![fact]).unwrap());
    (hub, project, job, agent)
}

fn limit(hub: &mut Hub, project: ProjectId, quota: Quota) -> EventIndex {
    let fact = hub.asked(QuotaSet { project, quota, replaces: None });
    hub.batch(vec![fact]).unwrap()
}

fn of_shards(shards: u64) -> Quota {
    Quota { shards: Some(shards), ..Quota::default() }
}

fn deliver(hub: &mut Hub, agent: AgentId, job: JobId, shards: Runs) {
    let fact = hub.received(agent, job, 1, shards, fake::good(1));
    hub.batch(vec![fact]).unwrap();
}

#[test]
fn a_project_starts_no_more_shards_than_its_quota_allows() {
    let (mut hub, project, job, agent) = busy(10);
    limit(&mut hub, project, of_shards(3));
    hub.run_effect(job).unwrap();
    let joined = hub.joined(agent, NodeId(1), 16, Hub::capabilities());
    hub.batch(vec![joined]).unwrap();
    assert_eq!(hub.leases(agent).len(), 3);
    let why = Explainer(&hub.leader).shard(ShardId { job, shard: 3 }, false).unwrap();
    assert_eq!(why.reason, Reason::ProjectLimit);
    assert_eq!(why.suggestions[0].command, Some(format!("forge project quota {project} --shards 6")));

    // Accepted results make room at once.
    deliver(&mut hub, agent, job, Runs::span(0, 1));
    assert_eq!(hub.leases(agent).len(), 3);
    // A lower limit takes nothing back.
    limit(&mut hub, project, of_shards(1));
    assert_eq!(hub.leases(agent).len(), 3);
    deliver(&mut hub, agent, job, Runs::span(2, 3));
    assert_eq!(hub.leases(agent).len(), 1);
    limit(&mut hub, project, Quota::default());
    assert_eq!(hub.leases(agent).len(), 6, "all remaining shards");
}

#[test]
fn a_failed_shard_keeps_its_place_in_the_quota() {
    let (mut hub, project, job, agent) = busy(4);
    limit(&mut hub, project, of_shards(2));
    hub.run_effect(job).unwrap();
    let joined = hub.joined(agent, NodeId(1), 8, Hub::capabilities());
    hub.batch(vec![joined]).unwrap();
    let (epoch, code, shards) = (hub.epoch(agent), "crashed".into(), Runs::span(0, 1));
    hub.batch(vec![ShardReportedFailed { job, agent, epoch, attempt: 1, shards, code }.into()]).unwrap();
    assert!(hub.leases(agent).is_empty(), "both shards pause, and no other one takes their place");
    hub.pass(10_000, |_| {});
    let again: Vec<(ShardIndex, AttemptNumber)> = hub.leases(agent).iter().map(|l| (l.shard, l.attempt)).collect();
    assert_eq!(again, [(0, 2), (1, 2)]);
}

#[test]
fn a_project_at_its_limit_does_not_delay_others() {
    let (mut hub, project, job, agent) = busy(8);
    limit(&mut hub, project, of_shards(1));
    hub.run_effect(job).unwrap();
    let other = hub.project(1, None);
    hub.issue(other, 50_000_000);
    let fact = hub.asked(Hub::submission(other, 8));
    let behind = JobId::from_event(hub.batch(vec![fact]).unwrap());
    hub.run_effect(behind).unwrap();
    let joined = hub.joined(agent, NodeId(1), 8, Hub::capabilities());
    hub.batch(vec![joined]).unwrap();
    let of = |id: JobId| hub.leases(agent).iter().filter(|lease| lease.job == id).count();
    assert_eq!((of(job), of(behind)), (1, 8));
}

#[test]
fn a_quota_that_changed_since_it_was_read_is_not_overwritten() {
    let (mut hub, project, ..) = busy(1);
    let seen = limit(&mut hub, project, of_shards(1));
    let change = |hub: &Hub, seen| hub.asked(QuotaSet { project, quota: of_shards(9), replaces: Some(seen) });
    let fact = change(&hub, seen);
    hub.batch(vec![fact]).unwrap();
    let current = hub.leader.tenants.project(project).unwrap().quota_set;
    let fact = change(&hub, seen);
    assert_eq!(hub.batch(vec![fact]).unwrap_err(), Rejection::StaleEtag { current });
}

#[test]
fn blobs_and_accumulators_are_limited() {
    let (mut hub, project, job, _) = busy(1);
    let quota = Quota { blob_bytes: Some(10), blob_count: Some(2), vmem_bytes: Some(1), ..Quota::default() };
    limit(&mut hub, project, quota);
    let blob =
        |hub: &Hub, name: &[u8], bytes| hub.asked(BlobRecorded { project, digest: Digest::of(name), bytes, job: None });
    let fact = blob(&hub, b"a", 11);
    assert!(matches!(hub.batch(vec![fact]).unwrap_err(), Rejection::QuotaExceeded { .. }));
    for name in [b"a", b"b"] {
        let fact = blob(&hub, name, 5);
        hub.batch(vec![fact]).unwrap();
    }
    let fact = blob(&hub, b"c", 0);
    assert!(matches!(hub.batch(vec![fact]).unwrap_err(), Rejection::QuotaExceeded { .. }));
    hub.run_effect(job).unwrap();
    let error = hub.leader.jobs.get(job).unwrap().error.clone().unwrap();
    assert_eq!(error.code, "accumulator-budget-exceeded");
}

fn submission_of(project: ProjectId, mib: u64, stages: u64) -> JobSubmitted {
    let spec = format!("{{\"shards\":4,\"stages\":{stages},\"accumulator_mib\":{mib}}}");
    JobSubmitted { spec: spec.into_bytes(), ..Hub::submission(project, 4) }
}

fn of_accumulators(mib: u64) -> Quota {
    Quota { vmem_bytes: Some(mib << 20), ..Quota::default() }
}

#[test]
fn a_job_whose_accumulator_has_no_room_is_refused_at_submission() {
    let (mut hub, project, ..) = busy(1);
    limit(&mut hub, project, of_accumulators(100));
    let submit = |hub: &mut Hub, mib| {
        let fact = hub.asked(submission_of(project, mib, 2));
        hub.batch(vec![fact]).map(JobId::from_event)
    };
    assert!(matches!(submit(&mut hub, 101), Err(Rejection::QuotaExceeded { .. })), "the job can never fit");
    let first = submit(&mut hub, 60).unwrap();
    assert!(
        matches!(submit(&mut hub, 60), Err(Rejection::TooManyJobs { .. })),
        "an unplanned job counts with its expected accumulator"
    );
    hub.run_effect(first).unwrap();
    assert!(matches!(submit(&mut hub, 60), Err(Rejection::TooManyJobs { .. })));
    let cancel = hub.asked(JobCancelRequested { job: first, reason: None });
    hub.batch(vec![cancel]).unwrap();
    submit(&mut hub, 60).unwrap();
}

#[test]
fn a_project_with_many_open_jobs_must_wait_to_submit_more() {
    let (mut hub, project, first, agent) = busy(REMAINING_SHARDS_MAX);
    hub.issue(project, 1_000_000_000_000);
    let submit = |hub: &mut Hub, project, count: u64| {
        let facts = (0..count).map(|_| hub.asked(Hub::submission(project, 1))).collect();
        hub.batch(facts)
    };
    submit(&mut hub, project, OPEN_JOBS_MIN - 1).unwrap();
    assert!(
        matches!(submit(&mut hub, project, 1), Err(Rejection::TooManyJobs { .. })),
        "too many jobs wait for their plan"
    );
    let other = hub.project(1, None);
    submit(&mut hub, other, 1).unwrap();
    // The first job has a plan now, but too many shards remain. Two accepted results make room for one more job.
    hub.run_effect(first).unwrap();
    assert!(matches!(submit(&mut hub, project, 1), Err(Rejection::TooManyJobs { .. })));
    let joined = hub.joined(agent, NodeId(1), 2, Hub::capabilities());
    hub.batch(vec![joined]).unwrap();
    deliver(&mut hub, agent, first, Runs::span(0, 1));
    submit(&mut hub, project, 1).unwrap();
}

#[test]
fn jobs_that_pass_the_budget_together_do_not_deadlock() {
    let (mut hub, project, agent) = Hub::staffed();
    limit(&mut hub, project, of_accumulators(100));
    let submit = |hub: &mut Hub, mib| {
        let fact = hub.asked(submission_of(project, mib, 3));
        JobId::from_event(hub.batch(vec![fact]).unwrap())
    };
    // Each job fits at submission. In their second stage they pass the budget together.
    let jobs = [33, 33, 33].map(|mib| submit(&mut hub, mib));
    let joined = hub.joined(agent, NodeId(1), 16, Hub::capabilities());
    hub.batch(vec![joined]).unwrap();
    let is_over = |hub: &Hub, job| hub.leader.jobs.get(job).unwrap().ended.is_some();
    for _ in 0..100 {
        for job in jobs {
            hub.run_effect(job).unwrap();
        }
        for lease in hub.leases(agent) {
            deliver(&mut hub, agent, lease.job, Runs::span(lease.shard, lease.shard));
        }
        let position = hub.position(agent);
        if hub.leader.aggregation.chains()[agent].signed < position {
            let seal = hub.sealed(agent, position);
            hub.batch(vec![seal]).unwrap();
        }
        let taken = hub.leader.jobs.load(project).accumulator_bytes;
        assert!(taken < 200 << 20, "all jobs together take less than two budgets");
        if jobs.iter().all(|job| is_over(&hub, *job)) {
            break;
        }
    }
    for job in jobs {
        let error = hub.leader.jobs.get(job).unwrap().error.as_ref().map(|error| error.code.clone());
        assert_eq!((is_over(&hub, job), error), (true, None));
    }
    assert_eq!(hub.leader.jobs.load(project).accumulator_bytes, 0);
}

fn limit_by_time(hub: &mut Hub, project: ProjectId, credits: Option<u128>, submissions: Option<u32>) {
    let credits_per_day = credits.map(|credits| Credits(credits * 1_000_000));
    let quota = Quota { credits_per_day, submissions_per_minute: submissions, ..Quota::default() };
    let set = QuotaSet { project, quota, replaces: None };
    let fact = hub.asked(set);
    hub.batch(vec![fact]).unwrap();
}

#[test]
fn a_project_spends_no_more_than_its_credits_a_day() {
    let (mut hub, project, agent) = Hub::staffed();
    limit_by_time(&mut hub, project, Some(3), None);
    let submit = |hub: &mut Hub, allow_wait| {
        // Each shard costs a credit.
        let fact = hub.asked(JobSubmitted { allow_wait, ..Hub::submission(project, 2) });
        let job = JobId::from_event(hub.batch(vec![fact]).unwrap());
        hub.run_effect(job).unwrap();
        job
    };
    let is_admitted = |hub: &Hub, job| hub.leader.jobs.get(job).unwrap().hold.is_some();
    let first = submit(&mut hub, false);
    let second = submit(&mut hub, true);
    assert_eq!((is_admitted(&hub, first), is_admitted(&hub, second)), (true, false));
    let why = Explainer(&hub.leader).job(second, false).unwrap();
    assert_eq!(why.reason, Reason::WaitingForCredits);
    assert!(why.headline.contains("may spend only 1.000000 more today"), "{}", why.headline);
    assert_eq!(why.cost.map(|cost| cost.max), Some(Credits(2_000_000)));

    // What a job did not use comes back at once.
    let cancel = hub.asked(JobCancelRequested { job: first, reason: None });
    hub.batch(vec![cancel]).unwrap();
    assert!(is_admitted(&hub, second));

    let third = submit(&mut hub, true);
    assert!(!is_admitted(&hub, third));
    hub.pass(24 * 3_600_000, |_| {});
    assert!(is_admitted(&hub, third), "a new day has new credits");
    // What was reserved yesterday does not count today.
    let cancel = hub.asked(JobCancelRequested { job: second, reason: None });
    hub.batch(vec![cancel]).unwrap();
    assert_eq!(hub.leader.tenants[project].credits_left_today(hub.leader.at), Some(Credits(1_000_000)));
    assert!(hub.leases(agent).is_empty());
}

#[test]
fn a_project_submits_no_more_than_its_jobs_a_minute() {
    let (mut hub, project, _) = Hub::staffed();
    limit_by_time(&mut hub, project, None, Some(2));
    let submit = |hub: &mut Hub| {
        let fact = hub.asked(Hub::submission(project, 1));
        hub.batch(vec![fact]).map(drop)
    };
    assert_eq!((submit(&mut hub), submit(&mut hub)), (Ok(()), Ok(())));
    assert!(matches!(submit(&mut hub), Err(Rejection::TooManyJobs { .. })));
    hub.now = hub.now.after(DurationMs(60_000));
    assert_eq!(submit(&mut hub), Ok(()));
}

#[test]
fn a_limit_that_was_away_for_a_moment_does_not_begin_anew() {
    let (mut hub, project, job, _) = busy(2);
    limit_by_time(&mut hub, project, Some(3), None);
    hub.run_effect(job).unwrap();
    limit_by_time(&mut hub, project, None, None);
    limit_by_time(&mut hub, project, Some(3), None);
    assert_eq!(hub.leader.tenants[project].credits_left_today(hub.leader.at), Some(Credits(1_000_000)));
}
