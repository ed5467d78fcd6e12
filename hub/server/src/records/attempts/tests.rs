//! Tests of the history of attempts.

use super::*;
use forge_adapters::Registry;
use forge_adapters::command::{self, Outcome};
use forge_event::{Checks, Class, Digest, ResultRun, ShardReportedFailed};
use forge_projections::Adapters;

const JOB: JobId = JobId(5);
const AGENT: AgentId = AgentId(3);

fn assigned(attempt: AttemptNumber) -> Event {
    ShardAssigned {
        job: JOB,
        agent: AGENT,
        epoch: 1,
        shards: Runs::one(0),
        attempt,
        role: Role::Work,
        deadline: Timestamp(0),
        batch_size: 1,
    }
    .into()
}

fn handed_back(attempt: AttemptNumber) -> Event {
    let code = FailureCode::NotStartedInTime;
    ShardReportedFailed { job: JOB, agent: AGENT, epoch: 1, attempt, shards: Runs::one(0), code }.into()
}

fn requeued(attempt: AttemptNumber, reason: RequeueReason) -> Event {
    ShardRequeued { job: JOB, shards: Runs::one(0), reason, attempt }.into()
}

/// Folds the events of a command's only task, and returns the ID and the outcome or detail of each attempt.
fn history(events: &[Event]) -> Vec<String> {
    let tasks = Registry.newest(command::KIND).and_then(|adapter| adapter.tasks());
    let mut history = AttemptHistory::new(JOB, Run { first: 0, last: 0 }, tasks, true);
    events.iter().for_each(|event| history.apply(EventIndex(9), Timestamp(0), event));
    let describe = |attempt: Attempt| match attempt.outcome {
        Some(AttemptOutcome::TaskFailed) => format!("{} {}", attempt.id, attempt.detail.unwrap_or_default()),
        outcome => format!("{} {}", attempt.id, outcome.map_or("running", AttemptOutcome::name)),
    };
    history.of(0).into_iter().map(describe).collect()
}

#[test]
fn unstarted_leases_are_neither_listed_nor_numbered() {
    let events = [
        assigned(1),
        handed_back(1),
        requeued(1, RequeueReason::HandedBack),
        assigned(2),
        requeued(2, RequeueReason::Crashed),
        assigned(3),
        requeued(3, RequeueReason::Moved),
        assigned(4),
    ];
    assert_eq!(history(&events), ["j5.0.1 crashed", "j5.0.2 running"]);
}

#[test]
fn hand_back_that_the_rules_count_as_a_failure_is_an_attempt() {
    let events = [assigned(1), handed_back(1), requeued(1, RequeueReason::Failed), assigned(2)];
    assert_eq!(history(&events), ["j5.0.1 failed", "j5.0.2 running"]);
}

#[test]
fn restored_lease_remains_one_attempt() {
    assert_eq!(history(&[assigned(1), requeued(1, RequeueReason::Revoked), assigned(1)]), ["j5.0.1 running"]);
}

#[test]
fn last_attempt_of_a_failed_task_says_why() {
    let result = TaskResult { outcome: Outcome::Exited(3), ..TaskResult::default() }.encode();
    let run = ResultRun { count: 1, digest: Digest::of(&result), bytes: result.len() as u64, inline: Some(result) };
    let received = ResultReceived {
        job: JOB,
        agent: AGENT,
        epoch: 1,
        attempt: 1,
        shards: Runs::one(0),
        position: 1,
        results: vec![run],
        checks: Checks::default(),
    };
    let accepted =
        ResultAccepted { job: JOB, agent: AGENT, attempt: 1, shards: Runs::one(0), class: Class::Structural };
    assert_eq!(history(&[assigned(1), received.into(), accepted.into()]), ["j5.0.1 exited with code 3"]);
}

#[test]
fn outcomes_have_the_names_that_the_manual_lists() {
    for reason in RequeueReason::ALL {
        let expected = if reason.is_attempt() { Some(reason.name()) } else { None };
        assert_eq!(outcome_of(reason).map(AttemptOutcome::name), expected);
    }
}
