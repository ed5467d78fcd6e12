//! The escrow of jobs with tasks, and the consent that they need.

use crate::harness::{Hub, fake};
use forge_event::{
    Capabilities, CommandConsent, DurationMs, Fact, JobId, JobSubmitted, NodeId, ProjectConsentSet, ProjectId,
    ProviderId, Runs, ShardIndex,
};
use forge_projections::World;
use forge_projections::adapter::TaskVerdict;
use forge_projections::ledger::Account;
use forge_projections::scheduler::Refusal;

/// Returns the consent of an owner who allows every project of the harness.
pub fn all_projects() -> CommandConsent {
    CommandConsent { projects: vec!["p".into()], ..CommandConsent::default() }
}

pub fn consent(hub: &Hub, project: ProjectId, provider: ProviderId, is_allowed: bool) -> Fact {
    hub.api_fact(ProjectConsentSet { project, provider, is_allowed })
}

/// Checks that every running task has the consent of both sides, and that no job holds more than its limit.
pub fn check(world: &World) {
    for (id, job) in world.jobs.iter().filter(|(_, job)| job.ended.is_none()) {
        let (Some(_), Some(hold)) = (job.tasks(), job.funding) else { continue };
        let grants = || world.scheduler.leases().of_job(id);
        for (agent, grant) in grants() {
            let refusal = world.scheduler.fleet().refusal(agent, &job.demand(0));
            assert!(
                matches!(refusal, None | Some(Refusal::Quarantine | Refusal::Outvoted)),
                "{agent} holds {grant:?} despite {refusal:?}"
            );
            assert!(grant.role.is_work(), "a task has a spot check: {grant:?}");
        }
        let escrow = world.ledger.balance(Account::JobEscrow(id)).unsigned_abs();
        assert_eq!(hold.amount.0, job.charged + escrow, "the hold of {id}");
        assert!(job.submitted.limits.max_credits().is_none_or(|max| hold.amount <= max), "{id} exceeds its limit");
    }
}

#[test]
fn short_tasks_are_paid_exactly_with_one_credit_event_per_batch() {
    const TASKS: u64 = 1000;
    let (mut hub, project, agent) = Hub::with_project_and_agent();
    hub.issue(project, 100_000_000_000);
    let allowed = consent(&hub, project, hub.leader.world.agents[agent].provider, true);
    let joined = hub.joined(agent, NodeId(1), 2, Capabilities { commands: all_projects(), ..Hub::capabilities() });
    hub.batch(vec![allowed, joined]).unwrap();
    let adapter_version = fake::TASKS.version;
    let spec = fake::task_spec(TASKS, |_| None);
    let submitted = hub.api_fact(JobSubmitted { adapter_version, spec, ..Hub::submission(project, TASKS) });
    let job = JobId::from_event(hub.batch(vec![submitted]).unwrap());
    hub.run_effect(job).unwrap();

    let ms = |task: ShardIndex| 1 + task % 7;
    let mut batches = 0;
    let mut accruals = 0;
    let mut adjustments = 0;
    while let leases @ [_, ..] = &hub.leases(agent)[..] {
        hub.now = hub.now.after(DurationMs(leases.iter().map(|lease| u64::from(ms(lease.shard))).sum()));
        let results = (hub.leader.position(agent) + 1..).zip(leases).map(|(position, lease)| {
            let result = fake::task_result(TaskVerdict::Succeeded, ms(lease.shard));
            hub.received_at(position, agent, job, 1, Runs::one(lease.shard), result)
        });
        hub.batch(results.collect()).unwrap();
        let count = |name| hub.exported.iter().filter(|event| event.name == name).count();
        batches += 1;
        accruals += count("credit.accrued");
        adjustments += count("credit.reserved") + count("credit.released");
        check(&hub.leader.world);
        hub.batch(vec![hub.signed(agent, hub.leader.position(agent))]).unwrap();
    }
    assert!(batches <= 20, "{batches} batches; the tasks should have been prefetched");
    assert_eq!(accruals, batches);
    assert!(adjustments <= 10, "the escrow was adjusted {adjustments} times; only a growing window should need that");
    let total_ms: u32 = (0..TASKS as u32).map(ms).sum();
    assert_eq!(hub.leader.world.jobs[job].charged, u128::from(total_ms) * 1000);
}
