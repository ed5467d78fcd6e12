//! Verified tasks on a fleet with a dishonest provider, in any order of deliveries and mishaps.

use super::{metering, snapshot};
use crate::harness::{Hub, fake};
use forge_event::{
    AgentId, Capabilities, FailureCode, JobId, JobSubmitted, LeaseId, NodeId, ProjectId, Runs, ShardIndex,
    ShardReportedFailed, Verify,
};
use forge_projections::RowOutcome;
use forge_projections::adapter::TaskVerdict;
use proptest::prelude::*;

/// The fleet's first agents are dishonest, and belong to one provider. Each of the others has its own.
const DISHONEST_COUNT: usize = 2;
const AGENT_COUNT: usize = 4;

struct Fleet {
    has_anchor: bool,
    cpus: u32,
}

fn fleet(Fleet { has_anchor, cpus }: Fleet) -> (Hub, ProjectId, [AgentId; AGENT_COUNT]) {
    let mut hub = Hub::new();
    let project = hub.project(1, None);
    hub.issue(project, 1_000_000_000_000);
    let providers = [hub.provider(), hub.provider(), hub.provider()];
    hub.batch(providers.map(|provider| metering::consent(&hub, project, provider, true)).into()).unwrap();
    let agents = [
        hub.untrusted_agent(providers[0]),
        hub.untrusted_agent(providers[0]),
        hub.untrusted_agent(providers[1]),
        if has_anchor { hub.agent(providers[2]) } else { hub.untrusted_agent(providers[2]) },
    ];
    let capabilities = Capabilities { commands: metering::all_projects(), ..Hub::capabilities() };
    hub.batch(agents.map(|agent| hub.joined(agent, NodeId(1), cpus, capabilities.clone())).into()).unwrap();
    (hub, project, agents)
}

/// Returns a task's result. A lie is a false success, a false failure or a wrong value.
fn result(task: ShardIndex, should_fail: bool, is_lie: bool) -> Vec<u8> {
    match (should_fail, is_lie) {
        (false, false) | (true, true) => fake::good(1),
        (false, true) if task.is_multiple_of(2) => fake::good(2),
        _ => fake::task_result(TaskVerdict::Failed, 1000),
    }
}

#[test]
fn compared_result_with_a_surplus_failure_is_rejected() {
    for (reported_count, is_accepted) in [(1, true), (2, false)] {
        let (mut hub, project, agents) = fleet(Fleet { has_anchor: false, cpus: 1 });
        let submitted = JobSubmitted {
            adapter_version: fake::TASKS.version,
            spec: fake::task_spec(1, |_: &str| None),
            verify: Some(Verify::Critical),
            ..Hub::submission(project, 1)
        };
        let job = JobId::from_event(hub.batch(vec![hub.api_fact(submitted)]).unwrap());
        hub.run_effect(job).unwrap();
        let agent = agents.into_iter().find(|agent| !hub.leases(*agent).is_empty()).unwrap();
        let lease = hub.leases(agent)[0];
        let mut failures = fake::task_result(TaskVerdict::Failed, 1000);
        failures.push(reported_count);
        hub.deliver(agent, lease, failures);
        assert_eq!(hub.follower.scheduler.history(job, 0).reports.has_votes(), is_accepted);
    }
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 48, failure_persistence: None, ..ProptestConfig::default() })]

    /// With `standard`, that holds only because the dishonest agents then lie every time.
    #[test]
    fn verified_job_ends_with_only_right_rows(
        (is_critical, has_anchor, stops_early) in any::<(bool, bool, bool)>(),
        cpus in 1..3u32,
        task_count in 1..9u32,
        failing_task in 0..12u32,
        steps in proptest::collection::vec((0..AGENT_COUNT, 0..8u8), 0..40),
    ) {
        let (mut hub, project, agents) = fleet(Fleet { has_anchor, cpus });
        let option = |name: &str| if stops_early && name == "max_failures" { Some(1) } else { None };
        let submitted = JobSubmitted {
            adapter_version: fake::TASKS.version,
            spec: fake::task_spec(task_count.into(), option),
            verify: Some(if is_critical { Verify::Critical } else { Verify::Standard }),
            ..Hub::submission(project, 1)
        };
        let job = JobId::from_event(hub.batch(vec![hub.api_fact(submitted)]).unwrap());
        let reputations = |hub: &Hub| agents.map(|agent| format!("{:?}", hub.follower.verification.trust()[agent]));
        let before = reputations(&hub);

        let round_robin = (0..400).map(|step| (step % AGENT_COUNT, u8::MAX));
        for (number, action) in steps.into_iter().chain(round_robin) {
            hub.run_effect(job).unwrap();
            hub.advance(100, |_| {});
            metering::check(&hub.leader.world);
            let agent = agents[number];
            let Some(&lease) = hub.leases(agent).first() else { continue };
            let LeaseId { shard, attempt, .. } = lease;
            match action {
                0 => hub.leader.fail_over(snapshot(&hub.follower)),
                1 => {
                    let epoch = hub.epoch(agent);
                    let code = FailureCode::NotStartedInTime;
                    let shards = Runs::one(shard);
let failed = ShardReportedFailed { job, agent, epoch, attempt, shards, code, never_started: false };
                    hub.batch(vec![failed.into()]).unwrap();
                }
                _ => {
                    let is_lie = number < DISHONEST_COUNT && (!is_critical || action > 4);
                    hub.deliver(agent, lease, result(shard, shard == failing_task, is_lie));
                }
            }
        }

        let record = &hub.follower.jobs[job];
        prop_assert!(record.ended.is_some(), "the job is still {:?}", record.state);
        prop_assert_eq!(record.error.is_some(), failing_task < task_count, "{:?}", record.error);
        prop_assert_eq!(record.task_counts().failed, u64::from(failing_task < task_count), "{:?}", record.error);
        for row in hub.rows.of(job) {
            let right = RowOutcome::Result(result(row.task, row.task == failing_task, false).into());
            prop_assert_eq!(&row.outcome, &right, "task {} on {}", row.task, row.agent);
            prop_assert!(!is_critical || !row.confirmed_by.is_empty(), "task {} is unconfirmed", row.task);
        }
        prop_assert!(agents[DISHONEST_COUNT..].iter().all(|agent| !record.has_outvoted(*agent)));
        prop_assert_eq!(reputations(&hub), before);
    }
}
